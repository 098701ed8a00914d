package userids

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/spelling"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

// usesDefaultNameID reports whether a provider's user IDs depend on the default NameID format, which differs
// between releases.
func usesDefaultNameID(p *resource.IdentityProvider) bool {
	return p.UsesSAML() && p.SAML.SubjectAttribute == "" && p.SAML.NameIDFormat == ""
}

// events returns the latest event for each provider, including any caused by the change being applied. It
// also warns if the change could invalidate the email addresses in blocks.
func (k *check) events() map[string]event {
	events := map[string]event{}
	maps.Copy(events, k.history.events)
	at := state.Time(k.view.NameIDDefaults().UnknownBefore)
	for name, p := range k.view.Config.Providers {
		if usesDefaultNameID(p) && at.After(events[name].at) {
			events[name] = event{at: at,
				why: "this mesh may have been upgraded from 0.2 to 0.3, which requests a different NameID"}
		}
	}

	if k.config == k.view.Config {
		return events
	}
	before := providerSettings(k.view, k.view.Config, hostOf(k.config))
	after := providerSettings(k.view, k.config, hostOf(k.view.Config))
	for name := range before {
		if after[name] == nil {
			events[name] = deletion(k.now)
		}
	}

	for _, name := range slices.Sorted(maps.Keys(after)) {
		old := before[name]
		if old == nil {
			old = k.history.deleted[name]
			delete(events, name)
		}
		if old == nil {
			continue
		}
		if fields := old.differences(after[name], changesIDs); len(fields) > 0 {
			events[name] = changeOf(fields, k.now)
		}
		k.changedAddresses(name, old.differences(after[name], changesAddresses))
	}
	return events
}

func (k *check) changedAddresses(provider string, fields []string) {
	var accounts []string
	for _, r := range k.blocks {
		if r.Addresses != "" {
			accounts = append(accounts, r.Value)
		}
	}
	if len(fields) > 0 && len(accounts) > 0 {
		k.warn(provider, diag.User.Refs(accounts...),
			"%s changed, so users' email addresses may have changed. If so, these blocks apply "+
				"only to their accounts: %s", strings.Join(fields, ", "), some(accounts))
	}
}

// changedSettings warns about blocks and deny rules that predate their provider's latest event.
func (k *check) changedSettings() {
	events := k.events()
	for _, provider := range slices.Sorted(maps.Keys(events)) {
		e := events[provider]
		var lost, byAddress, denied, deniedObjects []string
		for _, r := range k.blocks {
			switch {
			case providerOf(r.Value) != provider || !k.before(r.At, e) || k.confirmed(r.Value, e):
			case e.gone && k.blockedUnderAnotherName(r.Value):
			case r.Addresses == "":
				lost = append(lost, r.Value)
			case k.now.Sub(e.at) < addressWarnedFor:
				byAddress = append(byAddress, r.Value)
			}
		}
		for _, d := range k.denies {
			if providerOf(d.account) == provider && k.deniedBefore(d, e) && !k.confirmed(d.account, e) {
				denied = append(denied, d.String())
				deniedObjects = append(deniedObjects, diag.User.Ref(d.account), diag.Resource(d.in.Kind).Ref(d.in.Name))
			}
		}

		if len(lost) > 0 {
			k.warn(provider, diag.User.Refs(lost...),
				"%s, so user IDs may have changed, and these blocks may have no effect: %s. Block "+
					"each user again with their email address: iapmesh revoke user ACCOUNT --block --email ADDRESS",
				e.why, some(lost))
		}
		if len(byAddress) > 0 {
			k.warn(provider, diag.User.Refs(byAddress...),
				"%s, so user IDs may have changed. If so, these blocks match only by email address: "+
					"%s. Check that the provider still sends the addresses as verified", e.why, some(byAddress))
		}
		if len(denied) > 0 {
			k.warn(provider, deniedObjects,
				"%s, so user IDs may have changed, and a deny rule may have no effect: %s. Deny the "+
					"new ID or the email address", e.why, some(denied))
		}
	}
}

func (k *check) blockedUnderAnotherName(account string) bool {
	_, id, _ := strings.Cut(account, "/")
	for name := range k.config.Providers {
		if k.view.Keyring.BlockOf(&identity.Identity{Subject: name + "/" + id}) != nil {
			return true
		}
	}
	return false
}

// before reports whether something was written before an event. Everything that already exists predates the
// change being applied, regardless of the clock.
func (k *check) before(written time.Time, e event) bool {
	return written.Before(e.at) || e.at.Equal(k.now) && k.config != k.view.Config
}

// confirmed reports whether an account has signed in since an event, which shows that its ID is unchanged.
func (k *check) confirmed(account string, e event) bool {
	who := k.known[account]
	return who != nil && who.AuthTime.After(e.at.Add(keyring.Skew))
}

// deniedBefore reports whether a deny rule predates an event that may have changed user IDs, and the rule's
// resource has not changed since. While a change to that resource is still being applied, it counts as
// unchanged, so that the apply shows the warning.
func (k *check) deniedBefore(d deny, e event) bool {
	inForce := k.view.Config.Document(d.in)
	if inForce.Hash != k.config.Document(d.in).Hash && !slices.Contains(deniedBy(inForce.Spec), d.account) {
		return false
	}
	v := k.history.versions[d.in]
	return k.before(v.since, e) || v.since.Equal(e.at) && slices.Contains(v.denied, d.account)
}

// sharedAddresses warns about each blocked or denied account that shares its email address with another ID
// that still has access.
func (k *check) sharedAddresses() {
	byEmail := map[string][]*identity.Identity{}
	for _, who := range k.known {
		if email := strings.ToLower(who.Email); email != "" {
			byEmail[email] = append(byEmail[email], who)
		}
	}

	found, users := map[string][]string{}, map[string][]string{} // keyed by provider
	add := func(account, what string, getsIn func(*identity.Identity) bool) {
		who := k.known[account]
		if who == nil {
			return
		}
		for _, other := range byEmail[strings.ToLower(who.Email)] {
			if other != who && k.config.Providers[other.Provider()] != nil &&
				k.view.Keyring.BlockOf(other) == nil && getsIn(other) {
				found[who.Provider()] = append(found[who.Provider()],
					fmt.Sprintf("%s has %s and %s", who.Email, what, other.Subject))
				users[who.Provider()] = append(users[who.Provider()], diag.User.Refs(account, other.Subject)...)
			}
		}
	}

	for _, r := range k.blocks {
		add(r.Value, r.Value+" (blocked)", func(*identity.Identity) bool { return true })
	}
	for _, d := range k.denies {
		add(d.account, d.account+" (denied in "+d.in.String()+")",
			func(other *identity.Identity) bool { return escapes(other, k.config.Document(d.in).Spec) })
	}

	for _, provider := range slices.Sorted(maps.Keys(found)) {
		slices.Sort(found[provider])
		k.warn(provider, slices.Sorted(slices.Values(users[provider])),
			"one email address has two IDs, and only one is blocked or denied: %s. If they are the "+
				"same person, block or deny the other ID too", some(found[provider]))
	}
}

// escapes reports whether the deny rules of a route or policy fail to cover a user.
func escapes(who *identity.Identity, spec resource.Spec) bool {
	if route, ok := spec.(*resource.Route); ok && !route.Takes(who.Provider()) {
		return false
	}
	return !slices.Contains(deniedBy(spec), who.Subject) &&
		!slices.ContainsFunc(namesDeniedBy(spec, spelling.Email),
			func(email string) bool { return strings.EqualFold(email, who.Email) })
}
