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

// withheldError means that a provider withholds some information from this client, so retrying will not help.
type withheldError struct{ error }

func (e withheldError) Unwrap() error { return e.error }

// checkAddress rejects a proof that lacks an email address only because a call failed. A session cannot mark
// its address as unknown, so a forbid rule would treat the user as having none. Every sign-in and renewal
// goes through this check.
//
// Some providers never reveal the address, such as a GitHub App without that permission. Their users can sign
// in as long as no rule or block depends on the address.
func (f *Proof) checkAddress(view *state.View) error {
	withheld := errors.As(f.noAddress, new(withheldError))
	if f.noAddress == nil || withheld && !needsAddress(view, f.Who.Provider()) {
		return nil
	}
	return fault.New(fault.Unavailable, "provider %s: cannot find out the user's e-mail address: %w",
		f.Who.Provider(), f.noAddress)
}

// needsAddress reports whether a provider's user could bypass a rule or a block by having no email address.
// Only blocks of that provider's accounts count, so that a block covering all providers does not lock out a
// provider that sends no addresses.
func needsAddress(view *state.View, provider string) bool {
	for account, r := range view.Keyring.Revocations[keyring.RevokeSubject] {
		if r.Block && r.Addresses != "" && strings.HasPrefix(account, provider+"/") {
			return true
		}
	}
	return view.Config.Policy.ReadsAddress()
}

// noteDistributedAddress marks a missing email address as unknown if it is a distributed claim (OpenID
// Connect Core 1.0 §5.6.2). The mesh does not fetch distributed claims.
func (f *Proof) noteDistributedAddress(c Claims, spec *resource.OIDC) {
	if f.noAddress != nil || f.Who.Email+f.Who.UnverifiedEmail != "" {
		return
	}
	claim := cmp.Or(spec.EmailClaim, defaultEmailClaim)
	if distributed, err := c.distributes(claim); distributed || err != nil {
		f.noAddress = withheldError{fault.New(fault.Unavailable, "claim %.60q: it is at another source", claim)}
	}
}

// address returns the email address in a claim, or "" if it is not valid. If the provider sends a list, it
// uses the first entry.
func (c Claims) address(claim string) string {
	var email string
	if raw := c.find(claim); json.Unmarshal(raw, &email) != nil {
		var list []string
		if json.Unmarshal(raw, &list) != nil || len(list) == 0 {
			return ""
		}
		email = list[0]
	}
	local, domain, _ := strings.Cut(email, "@")
	if len(email) > maxEmail || local == "" || domain == "" || strings.Contains(domain, "@") ||
		strings.ContainsFunc(email, unprintable) || strings.Contains(email, " ") {
		return ""
	}
	return email
}

// deniesEmail reports whether the provider marks the email claim as unverified, using the standard claim or
// its equivalent in Entra ID or Google's older API. These flags apply only to the email claim.
func (c Claims) deniesEmail() bool {
	return slices.ContainsFunc([]string{"email_verified", "xms_edov", "verified_email"}, func(name string) bool {
		_, present := c[name]
		return present && !c.isTrue(name)
	})
}

// vouchesForEmail reports whether the email claim can be trusted. Without a verification flag, it is trusted
// unless the provider is multi-tenant, because another tenant's administrators can set any address
// (https://learn.microsoft.com/entra/identity-platform/migrate-off-email-claim-authorization).
func (c Claims) vouchesForEmail(tenant string) bool {
	return !c.deniesEmail() && (tenant == "" || c.isTrue("xms_edov"))
}

// identityOf is like Claims.identityOf, but also applies the rules specific to this provider.
func (p *Provider) identityOf(c Claims, tenant string) (id identity.Identity, noGroups, err error) {
	id, noGroups, err = c.identityOf(p.Name, tenant, &p.OIDC)
	// A personal Google account can have any address that its owner once controlled, such as an address at a
	// former employer (https://developers.google.com/identity/gsi/web/guides/verify-google-id-token).
	if p.product == resource.Google && c.Text("hd") == "" &&
		!strings.HasSuffix(strings.ToLower(id.Email), "@gmail.com") {
		distrustEmail(&id)
	}
	// With a multi-tenant provider, any tenant could claim any account name, so ignore the account claims.
	if tenant == "" {
		id.Claims = p.claimsOf(c.singleValue)
	}
	return id, noGroups, err
}

func distrustEmail(id *identity.Identity) {
	if id.Email != "" {
		id.Email, id.UnverifiedEmail = "", id.Email
	}
}
