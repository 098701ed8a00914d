package idpclient

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/saml"
)

// checkSAML returns warnings about a SAML provider's settings and metadata.
func checkSAML(spec *resource.IdentityProvider, p *saml.Provider, now time.Time) (warnings []string) {
	s := spec.SAML
	warn := func(format string, args ...any) { warnings = append(warnings, fmt.Sprintf(format, args...)) }

	switch until := p.ValidUntil(); {
	case p.Expired(now):
		warn("users cannot sign in: its metadata has expired")
	case s.Metadata != "" && !until.IsZero():
		warn("saml.metadata expires on %s, and users cannot sign in after that: replace it before then, or set "+
			"saml.metadata_url", until.UTC().Format(time.DateOnly))
	}
	for _, why := range p.Skipped() {
		warn("a metadata entry was skipped: %s", why)
	}

	// Some providers list only the transient format but send another, so check the list only if a format is
	// configured.
	listed := p.NameIDFormats()
	if s.NameIDFormat != "" && s.NameIDFormat != "unspecified" && len(listed) > 0 &&
		!slices.Contains(listed, s.NameIDFormatURI()) {
		warn("saml.name_id_format: the provider may refuse %s, because its metadata lists only %.300q",
			s.NameIDFormat, strings.Join(listed, ", "))
	}
	if s.NameIDFormat == "transient" && s.SubjectAttribute == "" {
		warn("users cannot sign in: saml.name_id_format is transient, so saml.subject_attribute must name a " +
			"stable attribute")
	}
	if s.CA != "" && s.MetadataURL == "" {
		warn("saml.ca has no effect without saml.metadata_url: SAML responses are verified with the keys in " +
			"the metadata")
	}

	o := spec.OIDC
	for _, field := range []struct {
		name, advice string
		set          bool
	}{
		{"groups_claim", "use saml.groups_attribute", o.GroupsClaim != ""},
		{"email_claim", "use saml.email_attribute", o.EmailClaim != ""},
		{"microsoft_graph", "remove it", o.MicrosoftGraph != ""},
		{"scopes", "remove it", len(o.Scopes) > 0},
		{"client_secret", "remove it", o.ClientSecret.Secret != ""},
	} {
		if field.set {
			warn("oidc.%s has no effect with saml: %s", field.name, field.advice)
		}
	}
	if o.CA != "" && s.CA != "" {
		warn("saml.ca has no effect when oidc.ca is set: remove oidc.ca")
	}
	return warnings
}
