package translate

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strings"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Other Ingress controllers have hundreds of annotations, and add more in each release. These patterns
// therefore match terms that are common in access restrictions, rather than complete keys. They apply to keys
// in lower case, with dashes in place of underscores.
var (
	// controllerDomain matches the prefixes of known controllers, including their subdomains.
	controllerDomain = lazy.MustCompile(`(^|\.)(` + strings.Join([]string{
		`ingress\.kubernetes\.io`, // also ALB, Traefik, Application Gateway and others
		`haproxy\.(org|com)`, `haproxy-ingress\.github\.io`, `router\.openshift\.io`,
		`nginx\.(org|com)`, `f5\.com`, `traefik\.io`, `pomerium\.io`, `konghq\.com`,
		`projectcontour\.io`, `contour\.heptio\.com`, `alb\.networking\.azure\.io`, `kubernetes\.azure\.com`,
		`cloud\.google\.com`, `apisix\.apache\.org`, `zalando\.org`, `citrix\.com`, `higress\.io`,
		`ingress\.cilium\.io`, `getambassador\.io`, `ngrok\.com`, `bluemix\.net`, `oraclecloud\.com`,
	}, "|") + `)$`)

	// plainRestriction matches annotation names that restrict access, regardless of their prefix.
	plainRestriction = lazy.MustCompile(`(allow|white|deny|black|block)-?list|source-range|` +
		`(basic|forward|external)-?auth|(^|[.-])auth-(url|type|secret|tls)`)

	// controllerRestriction matches annotation names that can restrict access if they have the prefix of a
	// known controller.
	controllerRestriction = lazy.MustCompile(strings.Join([]string{
		`auth|oidc|jwt|satisfy|signin`,
		`allow|deny|block|polic(y|ies)|(^|-)acl|cidr|security-group|prefix-list|access-control`,
		`scheme$|private|internal|entrypoints|frontend$`,                    // network exposure
		`client-(ca|cert|crl)|verify-client|mtls|tls\.options|ssl-profile`,  // client certificates
		`waf|modsec|app-?protect|rate-?limit|(^|-)limit-|limit$`,            // firewalls and rate limits
		`^(methods|snis|headers\.|conditions\.|actions\.)|predicate|match-`, // request matching
		// Extension points, which can do any of the above.
		`middleware|plugin|snippet|filter|override$|config(-|$)|^cr-|extension`,
	}, "|"))

	// harmlessName matches harmless annotation names that controllerRestriction would otherwise flag.
	harmlessName = lazy.MustCompile(`cors|allow-(http|websockets|spdy|upgrades|public)|health|redirect|` +
		`(ssl|negotiation|referrer|content-security|lb|balancing|retry)-policy|hostname-extension|` +
		`(upstream-|servers)scheme|auth-realm|frame-deny|manage-backend-security|security-group-policy`)
)

// maxListedRestrictions limits the annotations that an error names.
const maxListedRestrictions = 5

// checkForeignRestrictions rejects the annotations on an Ingress and its Services that would restrict access
// under another controller. The error omits their values, which may contain credentials.
func (c *Cluster) checkForeignRestrictions(ing *networkingv1.Ingress) error {
	found := restrictionsIn(ing.Annotations)

	// Several controllers also read annotations from the backend Services. On GKE, that is the only place to
	// configure IAP.
	for _, service := range c.backendsOf(ing) {
		for _, key := range restrictionsIn(service.Annotations) {
			if domain, _ := splitKey(key); controllerDomain.MatchString(domain) {
				found = append(found, key+" on the Service "+service.Name)
			}
		}
	}

	if len(found) == 0 {
		return nil
	}
	return fmt.Errorf("the mesh does not enforce %s, so users whom another controller would refuse could get "+
		"in: put the restriction in %s, as in allow: [{groups: [GROUP], ips: [CIDR]}], and remove the annotation",
		phrase.Some(found, maxListedRestrictions), routeAnnotation)
}

// backendsOf returns the existing Services that an Ingress forwards to, without duplicates.
func (c *Cluster) backendsOf(ing *networkingv1.Ingress) (services []*corev1.Service) {
	for _, rule := range ing.Spec.Rules {
		if rule.HTTP == nil {
			continue
		}

		for _, path := range rule.HTTP.Paths {
			if path.Backend.Service == nil {
				continue
			}
			service := c.Services[ing.Namespace+"/"+path.Backend.Service.Name]
			if service != nil && !slices.Contains(services, service) {
				services = append(services, service)
			}
		}
	}
	return services
}

func restrictionsIn(annotations map[string]string) (keys []string) {
	for _, key := range slices.Sorted(maps.Keys(annotations)) {
		if mayRestrict(key) && !isUnrestricted(key, annotations[key]) {
			keys = append(keys, key)
		}
	}
	return keys
}

// mayRestrict reports whether an annotation with the given key can make another controller restrict access.
func mayRestrict(key string) bool {
	domain, name := splitKey(key)
	switch {
	case isChecked(key):
		return false
	case plainRestriction.MatchString(name):
		return true
	}
	return controllerDomain.MatchString(domain) && controllerRestriction.MatchString(name) &&
		!harmlessName.MatchString(name)
}

// isUnrestricted reports whether a value turns a restriction off.
func isUnrestricted(key, value string) bool {
	_, name := splitKey(key)
	value = strings.ToLower(strings.TrimSpace(value))
	items := strings.FieldsFunc(value, func(r rune) bool { return r == ',' || r == ' ' || r == '\n' })
	all := func(ok func(string) bool) bool {
		return !slices.ContainsFunc(items, func(item string) bool { return !ok(item) })
	}
	nameHas := func(terms ...string) bool {
		return slices.ContainsFunc(terms, func(term string) bool { return strings.Contains(name, term) })
	}

	switch {
	case value == "":
		return true
	case value == "false" || value == "none" || value == "off":
		return !nameHas("allow", "white")
	case nameHas("scheme"):
		return value != "internal"
	case nameHas("entrypoints"): // Traefik's default names; any other entry point may be private
		return all(func(item string) bool {
			return slices.Contains([]string{"web", "websecure", "http", "https"}, item)
		})
	case nameHas("deny", "black", "block"):
		return false
	}
	return all(isEveryAddress)
}

func isEveryAddress(text string) bool {
	prefix, err := netip.ParsePrefix(text)
	return err == nil && prefix.Bits() == 0
}

// splitKey returns the normalized prefix and name of an annotation. The prefix may be empty.
func splitKey(key string) (domain, name string) {
	key = strings.ReplaceAll(strings.ToLower(key), "_", "-")
	if domain, name, ok := strings.Cut(key, "/"); ok {
		return domain, name
	}
	return "", key
}
