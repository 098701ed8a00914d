package idpclient

import (
	"cmp"
	"encoding/json"
	"errors"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// withheldError says that a provider does not tell this client something, so that asking again is of no use.
type withheldError struct{ error }

func (e withheldError) Unwrap() error { return e.error }

// checkAddress refuses a proof that has no address only because a call has failed. A session cannot say
// that its address is not known, and a forbid would take it for a user without one. Each sign-in and each
// renewal passes here.
//
// Some providers never tell the address, such as a GitHub App without the permission. Their users sign in as
// long as nothing depends on it.
func (f *Proof) checkAddress(view *state.View) error {
	withheld := errors.As(f.noAddress, new(withheldError))
	if f.noAddress == nil || withheld && !needsAddress(view, f.Who.Provider()) {
		return nil
	}
	return fault.New(fault.Unavailable, "provider %s: cannot find out the user's e-mail address: %w",
		f.Who.Provider(), f.noAddress)
}

// needsAddress reports whether a user of a provider could pass a rule or a block by having no address. Only
// blocks of its own accounts count: one for all providers must not lock out a provider without addresses.
func needsAddress(view *state.View, provider string) bool {
	for account, r := range view.Keyring.Revocations[keyring.RevokeSubject] {
		if r.Block && r.Addresses != "" && strings.HasPrefix(account, provider+"/") {
			return true
		}
	}
	return view.Config.Policy.ReadsAddress()
}

// noteDistributedAddress notes that claims name another source for an address that is missing (OpenID Connect
// Core 1.0 §5.6.2). The mesh asks no such source.
func (f *Proof) noteDistributedAddress(c Claims, spec *resource.OIDC) {
	if f.noAddress != nil || f.Who.Email+f.Who.UnverifiedEmail != "" {
		return
	}
	claim := cmp.Or(spec.EmailClaim, defaultEmailClaim)
	if elsewhere, err := c.distributes(claim); elsewhere || err != nil {
		f.noAddress = withheldError{fault.New(fault.Unavailable, "claim %.60q: it is at another source", claim)}
	}
}

// address is the e-mail address in a claim, if it is one. Some providers send a list of them.
func (c Claims) address(claim string) string {
	var email string
	if raw := c.find(claim); json.Unmarshal(raw, &email) != nil {
		var several []string
		if json.Unmarshal(raw, &several) != nil || len(several) == 0 {
			return ""
		}
		email = several[0]
	}
	local, domain, _ := strings.Cut(email, "@")
	if len(email) > maxEmail || local == "" || domain == "" || strings.Contains(domain, "@") ||
		strings.ContainsFunc(email, unprintable) || strings.Contains(email, " ") {
		return ""
	}
	return email
}

// deniesEmail reports whether the provider says that the claim email is not verified: by the standard's
// claim, by that of Entra ID, or by that of Google's older API. They say nothing about other claims.
func (c Claims) deniesEmail() bool {
	return slices.ContainsFunc([]string{"email_verified", "xms_edov", "verified_email"}, func(name string) bool {
		_, said := c[name]
		return said && !c.says(name)
	})
}

// vouchesForEmail reports whether the claim email counts. If the provider says nothing, it does, unless the
// provider has many tenants: the administrators of a foreign one can write any address there
// (https://learn.microsoft.com/entra/identity-platform/migrate-off-email-claim-authorization).
func (c Claims) vouchesForEmail(tenant string) bool {
	return !c.deniesEmail() && (tenant == "" || c.says("xms_edov"))
}

// identityOf is that of Claims, with what only this provider's claims mean.
func (p *Provider) identityOf(c Claims, tenant string) (id identity.Identity, noGroups, err error) {
	id, noGroups, err = c.identityOf(p.Name, tenant, &p.OIDC)
	// A private Google account can have any address that its owner could once read, such as that of a former
	// employer (https://developers.google.com/identity/gsi/web/guides/verify-google-id-token).
	if p.product == resource.Google && c.Text("hd") == "" &&
		!strings.HasSuffix(strings.ToLower(id.Email), "@gmail.com") {
		distrustEmail(&id)
	}
	if tenant == "" { // each tenant could choose any name
		id.Claims = p.claimsOf(c.only)
	}
	return id, noGroups, err
}

func distrustEmail(id *identity.Identity) {
	if id.Email != "" {
		id.Email, id.UnverifiedEmail = "", id.Email
	}
}
