package expiry

import (
	"cmp"
	"crypto/x509"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxExpiryWarnings limits the warnings of each kind about certificates in resources, and thus the number of
// their metric series.
const maxExpiryWarnings = 20

// contents holds the parts of a field's value that can expire. Fields with the same value share it.
type contents struct {
	certificates []*x509.Certificate
	// samlSigners is set for SAML signing certificates. The mesh ignores their expiry, but the provider
	// replaces its key when they expire.
	samlSigners bool
	validUntil  time.Time // the expiry of SAML metadata; zero if there is none
}

func (c *contents) check(now time.Time) *lapse {
	if !c.validUntil.IsZero() && c.validUntil.Sub(now) < caNotice {
		return &lapse{what: "the metadata", at: c.validUntil}
	}

	found := checkBundle(c.certificates, now, false)
	if found == nil || !c.samlSigners {
		return found
	}
	if now.Sub(found.at) >= reminder { // some providers sign with an expired certificate for years
		return nil
	}
	found.optional = true
	return found
}

// field is a place in the configuration that holds certificates.
type field struct {
	subject string // such as Route/shop
	object  string // such as route/shop
	name    string // such as upstreams[0].ca
	effect  string // a sentence explaining what depends on the field
	*contents
}

// collector finds the fields of resources. It parses each distinct value once, because thousands of routes
// may have the same CA.
type collector struct {
	fields []field
	parsed map[string]*contents
}

func (c *collector) add(f field, value string, parse func([]byte) []*x509.Certificate) {
	if value == "" {
		return
	}
	if c.parsed == nil {
		c.parsed = map[string]*contents{}
	}
	if c.parsed[value] == nil {
		c.parsed[value] = &contents{certificates: parse([]byte(value))}
	}

	f.contents = c.parsed[value]
	c.fields = append(c.fields, f)
}

// addResource lists every field of a resource that holds certificates. TestEveryCertificateFieldWarnsOfExpiry
// in package node fails if one is missing.
func (c *collector) addResource(spec resource.Spec) {
	at := func(name, effect string) field {
		ref := spec.Ref()
		return field{subject: ref.String(), object: diag.Resource(ref.Kind).Ref(ref.Name),
			name: name, effect: effect}
	}

	switch s := spec.(type) {
	case *resource.DeviceAuthority:
		c.add(at("ca", "Devices that depend on an expired CA are refused"), s.CA, parsePEM)
	case *resource.Route:
		for i, u := range s.Upstreams {
			c.add(at(fmt.Sprintf("upstreams[%d].ca", i), "Proxies need it to verify the upstream"), u.CA, parsePEM)
		}
	case *resource.IdentityProvider:
		const effect = "Nodes need it to verify the identity provider"
		c.add(at("oidc.ca", effect), s.OIDC.CA, parsePEM)
		c.add(at("saml.ca", effect), s.SAML.CA, parsePEM)
		c.addMetadata(at("saml.metadata", "Sign-ins fail unless the metadata is current: replace it, or use "+
			"saml.metadata_url"), s.SAML)
	case *resource.Service:
		for i, t := range s.Tokens {
			c.add(at(fmt.Sprintf("tokens[%d].ca", i), "Proxies need it to fetch the platform's keys"), t.CA, parsePEM)
			if t.SPIFFE != "" {
				c.add(at(fmt.Sprintf("tokens[%d].keys", i), "Proxies need it to verify the service's certificates"),
					t.Keys, func(bundle []byte) []*x509.Certificate { return spiffeAuthorities(&t, bundle) })
			}
		}
	case *resource.Settings:
		if s.ACME != nil {
			c.add(at("acme.ca", "The leader needs it to obtain certificates"), s.ACME.CA, parsePEM)
		}
	}
}

// addMetadata adds SAML metadata that is inlined in a resource. Metadata from a metadata_url is skipped,
// because nodes refresh it automatically.
func (c *collector) addMetadata(f field, s resource.SAML) {
	if s.Metadata == "" {
		return
	}
	p, err := saml.ParseMetadata([]byte(s.Metadata), s.EntityID)
	if err != nil {
		return // apply and the probe of the provider report this
	}

	f.contents = &contents{certificates: p.SigningCertificates(), samlSigners: true, validUntil: p.ValidUntil()}
	c.fields = append(c.fields, f)
}

func spiffeAuthorities(t *resource.PlatformToken, bundle []byte) []*x509.Certificate {
	keys, err := resource.ParsePlatformKeys(t.TrustDomain(), bundle)
	if err != nil {
		return nil // apply rejects an invalid bundle
	}
	return keys.Certificates
}

// addKeys adds the CAs of provisioning keys that nodes can still join with.
func (c *collector) addKeys(keys map[string]*keyring.Key, now time.Time) {
	ended := []keyring.KeyState{keyring.KeyRevoked, keyring.KeyRetired, keyring.KeyExpired, keyring.KeyExhausted}
	for _, id := range slices.Sorted(maps.Keys(keys)) {
		k := keys[id]
		if k.Token == nil || slices.Contains(ended, k.State) || !k.ExpiresAt.IsZero() && now.After(k.ExpiresAt) {
			continue
		}
		c.add(field{subject: "key " + k.Name, object: diag.Key.Ref(id), name: "the CA of its token issuer",
			effect: "The leader needs it to verify the tokens of joining nodes: issue a key with the new CA"},
			k.Token.CA, parsePEM)
	}
}

// warningsOf returns one warning for all fields that have the same value and purpose. The earliest expiry
// comes first.
func warningsOf(fields []field, now time.Time) (out []*iapmeshv1.Warning) {
	type key struct {
		*contents
		effect string
	}
	type group struct {
		field
		*lapse            // nil if there is nothing to warn about
		subjects, objects []string
	}

	groups, due := map[key]*group{}, []*group(nil)
	for _, f := range fields {
		g := groups[key{f.contents, f.effect}]
		if g == nil {
			g = &group{field: f, lapse: f.check(now)}
			groups[key{f.contents, f.effect}] = g
			if g.lapse != nil {
				due = append(due, g)
			}
		}
		if g.lapse != nil {
			g.subjects, g.objects = append(g.subjects, f.subject), append(g.objects, f.object)
		}
	}

	slices.SortStableFunc(due, func(a, b *group) int { return a.at.Compare(b.at) })
	for _, g := range due {
		text := fmt.Sprintf("%s: %s: %s. %s", g.subject, g.name, g.text(now), g.effect)
		if others := slices.Compact(g.subjects)[1:]; len(others) > 0 {
			text += ". It is also in " + health.Some(others)
		}
		out = append(out, &iapmeshv1.Warning{Kind: g.kind(now), Subject: g.subject, Text: text,
			Objects: slices.Compact(g.objects), Command: commandFor(g.subject)})
	}
	return out
}

// commandFor returns the command that describes a provisioning key. It returns "" for a resource, because the
// warning already names the field, and the resource's YAML would only add the PEM.
func commandFor(subject string) string {
	if !strings.HasPrefix(subject, "key ") {
		return ""
	}
	return "iapmesh describe " + subject
}

// OfChanges returns the findings for apply about the certificates in created or changed resources.
func OfChanges(
	next *resource.Configuration, changes []*iapmeshv1.ResourceChange, now time.Time,
) finding.List {
	var specs []resource.Spec
	for _, change := range changes {
		spec := next.Document(resource.Ref{Kind: change.Kind, Name: change.Name}).Spec
		if spec != nil && change.Action != "unchanged" {
			specs = append(specs, spec)
		}
	}
	return Review(now, specs...)
}

// Review returns the findings about the certificates in the given resources.
func Review(now time.Time, specs ...resource.Spec) finding.List {
	var c collector
	for _, spec := range specs {
		c.addResource(spec)
	}

	return finding.FromWarnings(diag.FindingCertificate, warningsOf(c.fields, now))
}

// Resources watches the certificates in resources and provisioning keys. The zero value is ready to use.
type Resources struct {
	mu     sync.Mutex
	config *resource.Configuration
	fields []field // the fields of config
}

// Warnings returns the warnings for a view. It parses the resources only after they have changed.
func (r *Resources) Warnings(v *state.View, now time.Time) (out []*iapmeshv1.Warning) {
	var keys collector
	keys.addKeys(v.Keyring.Keys, now)
	all := warningsOf(slices.Concat(r.fieldsOf(v.Config), keys.fields), now)

	count, omitted := map[iapmeshv1.WarningKind]int{}, map[iapmeshv1.WarningKind][]string{}
	for _, w := range all {
		count[w.Kind]++
		if count[w.Kind] <= maxExpiryWarnings {
			out = append(out, w)
		} else {
			omitted[w.Kind] = append(omitted[w.Kind], w.Objects...)
		}
	}
	for kind, n := range count {
		if n > maxExpiryWarnings {
			out = append(out, &iapmeshv1.Warning{Kind: kind, Subject: "more resources", Objects: omitted[kind],
				Text: "this list omits " + phrase.Count(n-maxExpiryWarnings, "more certificate")})
		}
	}

	slices.SortStableFunc(out, func(a, b *iapmeshv1.Warning) int { return cmp.Compare(a.Kind, b.Kind) })
	return out
}

func (r *Resources) fieldsOf(config *resource.Configuration) []field {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.config != config {
		var c collector
		for _, d := range config.Documents() {
			c.addResource(d.Spec)
		}
		r.config, r.fields = config, c.fields
	}
	return r.fields
}
