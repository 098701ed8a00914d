package idpclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"mime"
	"net/http"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fetch"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// askUserInfo completes an identity from the userinfo endpoint. It makes the call only if the ID token's
// claims c lack the groups, the email address or an account claim, or if the provider is configured to always
// be asked.
func (f *Proof) askUserInfo(ctx context.Context, p *Provider, c Claims, accessToken string) (err error) {
	// The email address does not count as missing if it is merely untrusted, nor do the groups if they were
	// omitted for being too many.
	noEmail := c.find(cmp.Or(p.OIDC.EmailClaim, defaultEmailClaim)) == nil
	noGroups := f.NoGroups != nil && p.OIDC.MicrosoftGraph == "" &&
		c.checkComplete(cmp.Or(p.OIDC.GroupsClaim, defaultGroupsClaim)) == nil
	noClaim := slices.ContainsFunc(p.accountClaims, func(name string) bool { return c.find(name) == nil })
	if p.userInfo == "" || !noEmail && !noGroups && !noClaim && !p.OIDC.AlwaysAskUserInfo {
		return nil
	}

	defer func() {
		if noEmail && err != nil {
			f.noAddress = err
		}
		if noGroups && groupsCause(err) == identity.GroupsUnavailable {
			f.NoGroups = fmt.Errorf("%w, and the userinfo endpoint failed: %w",
				identity.WithGroupsCause(identity.GroupsUnavailable, f.NoGroups), err)
		}
	}()

	more, err := p.fetchUserInfo(ctx, accessToken)
	if p.OIDC.AlwaysAskUserInfo && cmp.Or(p.OIDC.EmailClaim, defaultEmailClaim) == defaultEmailClaim {
		defer func() {
			if more.deniesEmail() || err != nil && !c.isTrue("email_verified") {
				distrustEmail(&f.Who)
			}
		}()
	}
	if err != nil {
		return err
	}
	if more.Text("sub") != c.Text("sub") { // OpenID Connect Core 1.0 §5.3.2
		return fault.New(fault.Unauthenticated, "it speaks of another user")
	}

	who, why, err := p.identityOf(more, f.tenant)
	if err != nil {
		return err
	}
	sameEmail := f.Who.Email != "" && strings.EqualFold(who.UnverifiedEmail, f.Who.Email)
	if noEmail || sameEmail && more.deniesEmail() {
		f.Who.Email, f.Who.UnverifiedEmail = who.Email, who.UnverifiedEmail
	}
	if noEmail && c.deniesEmail() && cmp.Or(p.OIDC.EmailClaim, defaultEmailClaim) == defaultEmailClaim {
		distrustEmail(&f.Who)
	}

	f.noteDistributedAddress(more, &p.OIDC)
	f.Who.Name = cmp.Or(f.Who.Name, who.Name)
	if noClaim && f.tenant == "" {
		f.Who.Claims = p.claimsOf(func(name string) string {
			if c.find(name) != nil {
				return c.singleValue(name)
			}
			return more.singleValue(name)
		})
	}

	// Use the userinfo result unless it has no groups either, in which case the ID token's error is more
	// informative.
	if noGroups && groupsCause(why) != identity.GroupsNotSent {
		f.Who.Groups, f.Who.GroupsUnknown, f.NoGroups = who.Groups, who.GroupsUnknown, why
		f.unsplit = more.unsplit(OwnerOf(p.Name, f.tenant), &p.OIDC)
	}
	return nil
}

var errTokenRefused = errors.New("the access token is refused")

func (p *Provider) fetchUserInfo(ctx context.Context, accessToken string) (Claims, error) {
	r, err := http.NewRequestWithContext(ctx, http.MethodGet, p.userInfo, http.NoBody)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "address %.200q: not understood", p.userInfo)
	}
	r.Header.Set("Authorization", "Bearer "+accessToken)

	answer, err := p.HTTP.Do(r) // follows no redirects, and reads at most a megabyte
	if err != nil {
		return nil, fault.New(fault.Unavailable, "%w", fetch.WithoutAddress(err))
	}
	defer answer.Body.Close()

	if answer.StatusCode == http.StatusUnauthorized || answer.StatusCode == http.StatusForbidden &&
		strings.Contains(answer.Header.Get("WWW-Authenticate"), "error=") { // RFC 6750 §3
		return nil, fault.New(fault.Unauthenticated, "%w: it answers %d", withheldError{errTokenRefused},
			answer.StatusCode)
	}
	if answer.StatusCode == http.StatusForbidden || answer.StatusCode == http.StatusNotFound {
		return nil, withheldError{fault.New(fault.Unavailable, "it answers %d", answer.StatusCode)}
	}
	if answer.StatusCode != http.StatusOK {
		return nil, withStatus(answer.StatusCode, fault.New(fault.Unavailable, "it answers %d", answer.StatusCode))
	}

	body, err := io.ReadAll(answer.Body)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "%w", err)
	}
	if kind, _, _ := mime.ParseMediaType(answer.Header.Get("Content-Type")); kind == "application/jwt" {
		if body, err = p.Keys.VerifySignature(ctx, string(body)); fault.Is(err, fault.Unavailable) {
			return nil, err
		} else if err != nil {
			return nil, fault.New(fault.Unauthenticated, "%w", fetch.WithoutAddress(err))
		}
	}
	return ParseClaims(body)
}
