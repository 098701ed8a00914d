package saml

import (
	"cmp"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/crewjam/saml"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Provider is the metadata of an identity provider.
type Provider struct{ *usable }

// usable holds the parts of a provider's metadata that the mesh can use. The library is given only these,
// because it rejects all entries if it cannot read one of them.
type usable struct {
	entity  saml.EntityDescriptor
	skipped []string
}

// ParseMetadata parses the metadata of the identity provider with the given entity ID. If entityID is empty,
// the metadata must describe exactly one provider. Entries that the mesh cannot use are skipped.
func ParseMetadata(body []byte, entityID string) (*Provider, error) {
	all, err := readEntities(body)
	if err != nil {
		return nil, err
	}

	all = slices.DeleteFunc(all, func(e entity) bool {
		return len(e.Roles) == 0 || entityID != "" && e.ID != entityID
	})
	if slices.ContainsFunc(all, entity.speaksSAML2) {
		all = slices.DeleteFunc(all, func(e entity) bool { return !e.speaksSAML2() })
	}
	switch {
	case len(all) == 0 && entityID != "":
		return nil, fault.New(fault.Invalid, "it does not describe identity provider %.200q: check saml.entity_id",
			entityID)
	case len(all) == 0:
		return nil, fault.New(fault.Invalid, "it does not describe an identity provider")
	}

	// Count malformed providers too. Otherwise an error in the metadata could make the mesh trust a different
	// provider.
	if i := slices.IndexFunc(all, func(e entity) bool { return e.ID != all[0].ID }); i >= 0 {
		return nil, fault.New(fault.Invalid, "it describes several identity providers: set saml.entity_id to "+
			"one of them, such as %.200q", all[i].ID)
	}

	var first error
	for _, e := range all { // metadata merged from several sources can list a provider twice
		p, err := newProvider(e)
		if err == nil {
			return p, nil
		}
		first = cmp.Or(first, err)
	}
	return nil, first
}

func newProvider(e entity) (*Provider, error) {
	var until saml.RelaxedTime
	if err := until.UnmarshalText([]byte(strings.TrimSpace(e.ValidUntil))); err != nil {
		return nil, fault.New(fault.Invalid, "its validUntil %.60q is not a valid time", e.ValidUntil)
	}

	u := &usable{entity: saml.EntityDescriptor{EntityID: e.ID, ValidUntil: time.Time(until)}}
	certificates, signIn := 0, 0
	for _, r := range e.Roles {
		if role, ok := u.role(r); ok {
			u.entity.IDPSSODescriptors = append(u.entity.IDPSSODescriptors, role)
			certificates, signIn = certificates+len(role.KeyDescriptors), signIn+len(role.SingleSignOnServices)
		}
	}

	why := ""
	if len(u.skipped) > 0 {
		why = ": " + strings.Join(u.skipped, "; ")
	}
	switch {
	case certificates == 0:
		return nil, fault.New(fault.Invalid, "it has no signing certificate%s", why)
	case signIn == 0:
		return nil, fault.New(fault.Invalid, "it has no sign-in address (SingleSignOnService) for "+
			"HTTP-Redirect or HTTP-POST%s", why)
	}
	return &Provider{u}, nil
}

const maxSkipped = 8 // maximum number of skipped entries to report

func (u *usable) skip(format string, args ...any) {
	if why := fmt.Sprintf(format, args...); len(u.skipped) < maxSkipped && !slices.Contains(u.skipped, why) {
		u.skipped = append(u.skipped, why)
	}
}

func (u *usable) role(r role) (out saml.IDPSSODescriptor, ok bool) {
	var until saml.RelaxedTime
	if err := until.UnmarshalText([]byte(strings.TrimSpace(r.ValidUntil))); err != nil {
		u.skip("the validUntil %.60q of an IDPSSODescriptor is not a valid time", r.ValidUntil)
		return out, false
	}
	if t := time.Time(until); !t.IsZero() {
		out.ValidUntil = &t
	}

	for _, key := range r.Keys {
		if use := strings.TrimSpace(key.Use); use != "" && use != "signing" {
			continue
		}
		if len(key.Certificates) == 0 {
			u.skip("a signing key has no X509Certificate")
		}
		for _, text := range key.Certificates {
			certificate, err := usableCertificate(text)
			if err != nil {
				u.skip("a certificate cannot be read: %v", err)
				continue
			}
			var d saml.KeyDescriptor
			d.KeyInfo.X509Data.X509Certificates = []saml.X509Certificate{{Data: certificate}}
			out.KeyDescriptors = append(out.KeyDescriptors, d)
		}
	}

	for _, format := range r.Formats {
		out.NameIDFormats = append(out.NameIDFormats, saml.NameIDFormat(strings.TrimSpace(format)))
	}
	out.SingleSignOnServices = u.endpoints("sign-in", r.SignIn, false)
	out.SingleLogoutServices = u.endpoints("sign-out", r.SignOut, true)
	return out, true
}

// endpoints returns the endpoints in all to which a browser can be sent. If plain is set, redirect endpoints
// may use http.
func (u *usable) endpoints(purpose string, all []endpoint, plain bool) (out []saml.Endpoint) {
	for _, e := range all {
		if !e.forBrowsers() {
			continue
		}

		at := saml.Endpoint{Binding: strings.TrimSpace(e.Binding), Location: strings.TrimSpace(e.Location),
			ResponseLocation: strings.TrimSpace(e.ResponseLocation)}
		valid := func(address string) bool {
			to, err := url.Parse(address)
			ok := err == nil && to.Host != "" &&
				(to.Scheme == "https" || to.Scheme == "http" && plain && at.Binding == saml.HTTPRedirectBinding)
			if !ok {
				u.skip("the %s address %.200q is not an https URL", purpose, address)
			}
			return ok
		}

		if at.ResponseLocation != "" && !valid(at.ResponseLocation) {
			at.ResponseLocation = ""
		}
		if valid(at.Location) {
			out = append(out, at)
		}
	}
	return out
}

// at returns a copy of the metadata without the roles that have expired. If all roles have expired, it keeps
// them all.
func (u *usable) at(now time.Time) *saml.EntityDescriptor {
	out := u.entity
	out.IDPSSODescriptors = slices.DeleteFunc(slices.Clone(out.IDPSSODescriptors),
		func(r saml.IDPSSODescriptor) bool { return r.ValidUntil != nil && !now.Before(*r.ValidUntil) })
	if len(out.IDPSSODescriptors) == 0 {
		out.IDPSSODescriptors = slices.Clone(u.entity.IDPSSODescriptors)
	}
	return &out
}

// EntityID returns the provider's SAML entity ID.
func (p *Provider) EntityID() string { return p.entity.EntityID }

// SignInURL returns the provider's sign-in URL. Like Mesh.SignIn, it prefers the HTTP-Redirect binding.
func (p *Provider) SignInURL() string {
	sp := saml.ServiceProvider{IDPMetadata: &p.entity}
	return cmp.Or(sp.GetSSOBindingLocation(saml.HTTPRedirectBinding),
		sp.GetSSOBindingLocation(saml.HTTPPostBinding))
}

// Skipped describes the metadata entries that the mesh cannot use, and why.
func (p *Provider) Skipped() []string { return slices.Clone(p.skipped) }

// NameIDFormats returns the URIs of the NameID formats that the provider lists. Many providers list none, or
// only some of those that they support.
func (p *Provider) NameIDFormats() (formats []string) {
	for _, role := range p.entity.IDPSSODescriptors {
		for _, format := range role.NameIDFormats {
			formats = append(formats, string(format))
		}
	}
	return formats
}

// ValidUntil returns when the metadata expires, or the zero time if the provider sets no limit.
func (p *Provider) ValidUntil() time.Time {
	var last time.Time
	for _, role := range p.entity.IDPSSODescriptors {
		switch {
		case len(role.KeyDescriptors) == 0:
		case role.ValidUntil == nil:
			return p.entity.ValidUntil
		case role.ValidUntil.After(last):
			last = *role.ValidUntil
		}
	}
	if until := p.entity.ValidUntil; !until.IsZero() && until.Before(last) {
		return until
	}
	return last
}

// Expired reports whether the metadata's validity period has ended.
func (p *Provider) Expired(now time.Time) bool {
	until := p.ValidUntil()
	return !until.IsZero() && !now.Before(until)
}
