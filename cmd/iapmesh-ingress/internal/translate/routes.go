package translate

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/utils/ptr"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/hostpattern"
	"github.com/iapmesh/iapmesh/node/resource/zonecheck"
)

// maxIngressBytes limits the routes of one Ingress. Each route repeats the annotations, so a small Ingress
// could otherwise exhaust the controller's memory.
const maxIngressBytes = 256 << 10

// routesOf returns one route for each host and path of an Ingress. It stops at the first error.
func (in *Input) routesOf(
	ing *networkingv1.Ingress, template resource.Route,
) (routes []resource.Document, err error) {
	size, usesTLS := 0, false
	for _, rule := range ing.Spec.Rules {
		template.Hosts = []string{rule.Host}
		for _, path := range rule.HTTP.Paths {
			doc, err := in.routeOf(ing, template, path)
			if err != nil {
				return nil, fmt.Errorf("%s%.100s: %s", rule.Host, path.Path, Describe(err))
			}
			if slices.ContainsFunc(routes, func(d resource.Document) bool { return d.Ref() == doc.Ref() }) {
				return nil, fmt.Errorf("%s%.100s is listed twice", rule.Host, path.Path)
			}

			size += len(doc.JSON)
			if size > maxIngressBytes {
				return nil, fmt.Errorf("the routes exceed %d KiB: use fewer paths or shorter annotations",
					maxIngressBytes>>10)
			}
			usesTLS = usesTLS || strings.HasPrefix(routeIn(doc).Upstreams[0].URL, "https:")
			routes = append(routes, doc)
		}
	}

	if ing.Annotations[caAnnotation] != "" && !usesTLS {
		return nil, fmt.Errorf("%s is set, but no backend uses TLS: set appProtocol: https on the Service's port",
			caAnnotation)
	}
	return routes, nil
}

// templateOf returns the route template from an Ingress's annotation, with defaults applied. stored holds the
// Ingress's current routes.
func (in *Input) templateOf(ing *networkingv1.Ingress, stored []resource.Document) (resource.Route, error) {
	template, err := routeTemplate(ing.Annotations)
	if err = cmp.Or(err, checkRules(&ing.Spec), in.checkForeignRestrictions(ing)); err != nil {
		return template, err
	}

	zone, err := in.zoneOf(ing.Spec.Rules)
	if err != nil {
		return template, err
	}

	editors := in.Config.DelegatedZones[zone]
	inRegion := func(u resource.ZoneUpstreams) bool { return u.Region == in.Region }
	if !slices.ContainsFunc(editors.Upstreams, inRegion) {
		return template, fmt.Errorf("editors.upstreams of Zone/%s has no entry for the controller's region, %s: "+
			"ask an owner", zone, in.Region)
	}

	template.Kind, template.Zone = "Route", zone
	if template.IdentityProviders == nil {
		template.IdentityProviders, err = defaultProviders(zone, editors, stored)
	}
	return template, err
}

func checkRules(spec *networkingv1.IngressSpec) error {
	if spec.DefaultBackend != nil || len(spec.Rules) == 0 {
		return errors.New("spec.defaultBackend is not supported: use a rule with a host and the path /")
	}

	for i, rule := range spec.Rules {
		switch {
		case rule.Host == "":
			return fmt.Errorf("spec.rules[%d].host is required", i)
		case strings.Contains(rule.Host, "*"):
			return fmt.Errorf("the wildcard host %s is not supported: list each host", rule.Host)
		case rule.HTTP == nil || len(rule.HTTP.Paths) == 0:
			return fmt.Errorf("spec.rules[%d].http.paths is required", i)
		}
	}
	return nil
}

// zoneOf returns the zone that contains the hosts of all rules.
func (in *Input) zoneOf(rules []networkingv1.IngressRule) (zone string, err error) {
	for _, rule := range rules {
		found, err := in.zoneOfHost(rule.Host)
		if err != nil {
			return "", err
		}
		if zone != "" && found != zone {
			return "", fmt.Errorf("the hosts belong to Zone/%s and Zone/%s: use one Ingress for each zone", zone,
				found)
		}
		zone = found
	}

	if len(zone) > maxZoneName {
		return "", fmt.Errorf("the name of Zone/%s is too long for the names of routes: ask an owner to "+
			"shorten it to %d characters", zone, maxZoneName)
	}
	return zone, nil
}

func (in *Input) zoneOfHost(host string) (string, error) {
	var permitted []string
	for _, zone := range in.Zones {
		if editors := in.Config.DelegatedZones[zone]; editors != nil {
			if hostpattern.Covers(editors.Hosts, host) {
				return zone, nil
			}
			permitted = append(permitted, editors.Hosts...)
		}
	}
	return "", fmt.Errorf("the host %s is in no zone that the controller can edit (permitted hosts: %s)", host,
		phrase.Some(permitted, 10))
}

// routeOf builds the route for one path from a template whose host is already set.
func (in *Input) routeOf(
	ing *networkingv1.Ingress, route resource.Route, path networkingv1.HTTPIngressPath,
) (doc resource.Document, err error) {
	if ptr.Deref(path.PathType, "") == networkingv1.PathTypeExact {
		return doc, errors.New("pathType Exact is not supported: use Prefix")
	}
	if strings.ContainsAny(path.Path, `*+?()[]{}|^$\`) {
		return doc, errors.New("regular expressions and wildcards are not supported: use a path prefix")
	}
	upstream, err := in.upstreamOf(ing, path.Backend.Service)
	if err != nil {
		return doc, err
	}

	route.Path = strings.TrimSuffix(path.Path, "/")
	route.Name = ownerOfIngress(in.Region, ing.Namespace, ing.Name).routeName(ing.Name, &route)
	route.Title = cmp.Or(route.Title, phrase.Clip(ing.Name+route.Path, 100))
	route.Upstreams = []resource.Upstream{upstream}
	in.omitCacheHeaders(&route)

	doc, err = resource.NewDocument(&route, Key(ing))
	if err != nil {
		return doc, err
	}
	if err := zonecheck.CheckRoute(in.Config, &route); err != nil {
		return doc, err
	}
	if stored := in.Config.Document(doc.Ref()); stored.Hash == doc.Hash {
		return stored, nil // Skip the expensive check, because the leader has already compiled these rules.
	}
	return doc, doc.Check()
}

// upstreamOf returns the upstream for a backend. It uses the Service's DNS name, so that pod churn does not
// change the route.
func (in *Input) upstreamOf(
	ing *networkingv1.Ingress, backend *networkingv1.IngressServiceBackend,
) (u resource.Upstream, err error) {
	if backend == nil {
		return u, errors.New("resource backends are not supported: use a Service")
	}

	// A Service without a selector can point to any address, which would bypass the zone's restrictions.
	service := in.Services[ing.Namespace+"/"+backend.Name]
	switch {
	case service == nil:
		return u, fmt.Errorf("the Service %s does not exist in the namespace %s", backend.Name, ing.Namespace)
	case service.Spec.Type == corev1.ServiceTypeExternalName:
		return u, fmt.Errorf("the Service %s has the type ExternalName, but must select pods", backend.Name)
	case len(service.Spec.Selector) == 0:
		return u, fmt.Errorf("the Service %s has no selector, but must select pods", backend.Name)
	}

	scheme, port, err := resolvePort(service, backend.Port)
	if err != nil {
		return u, err
	}

	// The trailing dot keeps resolvers from trying their search domains.
	u.URL = fmt.Sprintf("%s://%s.%s.svc.%s.:%d", scheme, service.Name, service.Namespace, in.ClusterDomain, port)
	u.Region = in.Region
	if scheme == "https" {
		u.CA = ing.Annotations[caAnnotation]
	}
	return u, nil
}

func resolvePort(
	service *corev1.Service, want networkingv1.ServiceBackendPort,
) (scheme string, number int32, err error) {
	i := slices.IndexFunc(service.Spec.Ports, func(p corev1.ServicePort) bool {
		isTCP := cmp.Or(p.Protocol, corev1.ProtocolTCP) == corev1.ProtocolTCP
		return isTCP && (p.Port == want.Number || want.Name != "" && p.Name == want.Name)
	})
	if i < 0 {
		return "", 0, fmt.Errorf("the Service %s has no TCP port %s", service.Name,
			cmp.Or(want.Name, strconv.Itoa(int(want.Number))))
	}

	port := service.Spec.Ports[i]
	number = port.Port
	if service.Spec.ClusterIP == corev1.ClusterIPNone { // the name resolves to the pods themselves
		if port.TargetPort.Type != intstr.Int {
			return "", 0, fmt.Errorf("the headless Service %s needs a numeric targetPort", service.Name)
		}
		number = cmp.Or(port.TargetPort.IntVal, number)
	}

	switch strings.ToLower(ptr.Deref(port.AppProtocol, "")) {
	case "https", "kubernetes.io/wss":
		return "https", number, nil
	case "h2c", "kubernetes.io/h2c", "grpc":
		return "h2c", number, nil
	}
	return "http", number, nil
}

// Describe formats the problems in an error as a single line, omitting the generated route names.
func Describe(err error) string {
	var problems []string
	for _, problem := range fault.List(err) {
		problems = append(problems, strings.ReplaceAll(diag.WithoutLocation(problem), "\n", "; "))
	}
	return strings.Join(problems, "; ")
}

func routeIn(doc resource.Document) *resource.Route { return doc.Spec.(*resource.Route) }
