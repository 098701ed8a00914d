package control

import (
	"context"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxNamedAccounts limits the number of accounts listed in one warning.
const maxNamedAccounts = 5

// userIDWarnings returns status warnings about blocks and deny rules whose user IDs may have changed.
func (c *Controller) userIDWarnings(ctx context.Context, v *state.View) []*iapmeshv1.Warning {
	return c.ids.Warnings(ctx, v, c.Now())
}

// blockWarnings warns about blocked or revoked users who could sign in through a provider that the apply
// creates or changes. Account names are prefixed with the provider's name, so the same user has a different
// account under a different provider name.
func blockWarnings(
	v *state.View, next *resource.Configuration, changes []*iapmeshv1.ResourceChange, now time.Time,
) (out finding.List) {
	revoked := v.Keyring.Revocations[keyring.RevokeSubject]
	for _, change := range changes {
		p := next.Providers[change.Name]
		if change.Kind != "IdentityProvider" || change.Action == "unchanged" || p == nil {
			continue
		}

		// open lists the revoked accounts whose users can still sign in through provider p, keyed by their
		// original provider.
		open := map[string][]string{}
		for subject, r := range revoked {
			other, id, _ := strings.Cut(subject, "/")
			same := revoked[p.Name+"/"+id]
			held := same != nil && (same.Block || !r.Block && same.NeedsReauthentication(now)) ||
				r.Block && r.Addresses != ""
			inForce := r.Block || r.NeedsReauthentication(now) && !r.Lifted()
			if inForce && !held && other != identity.ServiceProvider && mayShareUsers(p, v.Config.Providers[other]) {
				open[other] = append(open[other], subject)
			}
		}

		for _, other := range slices.Sorted(maps.Keys(open)) {
			list := phrase.Some(slices.Sorted(slices.Values(open[other])), maxNamedAccounts)
			text := fmt.Sprintf("identity provider %[1]s: blocks and revocations for provider %[2]s do "+
				"not apply to it (%[3]s). If it has the same users, they can sign in. Block each under the new name: "+
				"iapmesh revoke user %[1]s/SUBJECT --block (omit --block for a user who is only revoked)",
				p.Name, other, list)
			out = append(out, finding.New(diag.FindingBlockBypass, text, diag.IdentityProvider.Refs(p.Name, other)...))
		}
	}
	return out
}

// renameWarnings warns if a change deletes a DeviceAuthority or Service that has blocks, and creates another
// of the same kind. Blocks refer to the old name, so they do not apply after a rename. An evident rename is
// refused instead; see userids.Checker.LostBlocks.
func renameWarnings(v *state.View, changes []*iapmeshv1.ResourceChange) (out finding.List) {
	for _, old := range changes {
		kind, command := keyring.RevokeDevice, "device %s/ID"
		matches := func(value string) bool { return strings.HasPrefix(value, old.Name+"/") }
		switch {
		case old.Action != "delete":
			continue
		case old.Kind == "Service":
			kind, command = keyring.RevokeSubject, "user "+identity.ServiceProvider+"/%s"
			matches = func(value string) bool { return value == identity.ServiceProvider+"/"+old.Name }
		case old.Kind != "DeviceAuthority":
			continue
		}

		at := slices.IndexFunc(changes,
			func(ch *iapmeshv1.ResourceChange) bool { return ch.Kind == old.Kind && ch.Action == "create" })
		var blocked []string
		for value, r := range v.Keyring.Revocations[kind] {
			if r.Block && matches(value) && (at < 0 || !blockedAs(v, r, changes[at].Name)) {
				blocked = append(blocked, value)
			}
		}
		if at < 0 || len(blocked) == 0 {
			continue
		}

		slices.Sort(blocked)
		text := fmt.Sprintf("%[1]s/%[2]s: the blocks for %[1]s/%[3]s do not apply to it (%[4]s). If "+
			"this is a rename, block each under the new name: iapmesh revoke "+
			"%[5]s --block", old.Kind, changes[at].Name,
			old.Name, phrase.Some(blocked, maxNamedAccounts), fmt.Sprintf(command, changes[at].Name))
		out = append(out, finding.New(diag.FindingBlockBypass, text,
			diag.Resource(old.Kind).Refs(changes[at].Name, old.Name)...))
	}
	return out
}

// blockedAs reports whether the block of a device or service has been repeated under a new name.
func blockedAs(v *state.View, r *keyring.Revocation, name string) bool {
	value := identity.ServiceProvider + "/" + name
	if r.Kind == keyring.RevokeDevice {
		_, id, _ := strings.Cut(r.Value, "/")
		value = name + "/" + id
	}

	same := v.Keyring.Revocations[r.Kind][value]
	return same != nil && same.Block
}

// mayShareUsers reports whether two providers could have the same users. It returns false only if they are
// known to be different servers. other is nil if that provider was deleted.
func mayShareUsers(p, other *resource.IdentityProvider) bool {
	if other == nil || p.UsesSAML() || other.UsesSAML() {
		return true
	}
	a, errA := url.Parse(p.OIDC.Issuer)
	b, errB := url.Parse(other.OIDC.Issuer)
	return errA != nil || errB != nil || strings.EqualFold(a.Host, b.Host)
}
