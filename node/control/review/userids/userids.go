// Package userids finds blocks and deny rules that may no longer match because their user may have a
// different ID. This can happen when a provider's setting changes, or when two accounts share an email
// address. Both apply and status print the findings. It also finds the renames that would shed a block, which
// apply refuses.
//
// The package only reads state. Each IdentityProvider field is classified by whether it can change IDs.
// Anything that cannot be checked also produces a warning. Package keyring decides whom a block refuses.
package userids

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// addressWarnedFor is how long to warn about a block that may match only by email address.
	addressWarnedFor = 30 * 24 * time.Hour
	// maxNamed limits how many blocks, deny rules or nodes one warning lists.
	maxNamed = 5
)

// Lookup returns the known users who have one of the accounts or share an email address with one. It may
// return other users too.
type Lookup func(ctx context.Context, accounts ...string) ([]identity.Identity, error)

// Checker finds warnings about user IDs. It caches what it has read for the current configuration.
type Checker struct {
	store  store.Reader
	lookup Lookup

	mu      sync.Mutex
	config  *resource.Configuration // the configuration that denies and history describe; guarded by mu
	denies  []deny                  // guarded by mu
	history *history                // nil until read; guarded by mu
}

// New returns a new Checker.
func New(s store.Reader, lookup Lookup) *Checker {
	return &Checker{store: s, lookup: lookup}
}

// Warnings returns the warnings for the current configuration.
func (c *Checker) Warnings(ctx context.Context, v *state.View, now time.Time) []*iapmeshv1.Warning {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.syncConfig(v)
	return c.check(ctx, &check{view: v, config: v.Config, denies: c.denies, now: now})
}

// OfChange returns the warnings for next, a configuration that is about to replace the one in v.
func (c *Checker) OfChange(
	ctx context.Context, v *state.View, next *resource.Configuration, now time.Time,
) finding.List {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.syncConfig(v)
	return finding.FromWarnings(diag.FindingBlockBypass,
		c.check(ctx, &check{view: v, config: next, denies: deniesOf(next), now: now}))
}

// syncConfig resets the cache if v has a different configuration. The caller must hold mu.
func (c *Checker) syncConfig(v *state.View) {
	if c.config != v.Config {
		c.config, c.denies, c.history = v.Config, deniesOf(v.Config), nil
	}
}

// check holds the state of one search for warnings.
type check struct {
	view    *state.View
	config  *resource.Configuration
	denies  []deny // the deny rules in config
	now     time.Time
	blocks  []*keyring.Revocation // user blocks, sorted by account
	history *history              // history up to the view's configuration
	known   map[string]*identity.Identity
	out     []*iapmeshv1.Warning
}

// check loads the required data and returns all warnings. The caller must hold mu.
func (c *Checker) check(ctx context.Context, k *check) []*iapmeshv1.Warning {
	for _, r := range k.view.Keyring.Revocations[keyring.RevokeSubject] {
		if r.Block && providerOf(r.Value) != identity.ServiceProvider {
			k.blocks = append(k.blocks, r)
		}
	}

	if len(k.blocks)+len(k.denies) == 0 || len(k.config.Providers) == 0 {
		return nil
	}

	slices.SortFunc(k.blocks, func(a, b *keyring.Revocation) int { return cmp.Compare(a.Value, b.Value) })
	users, err := c.lookup(ctx, k.accounts()...)
	if err != nil {
		k.warn("", nil, "blocks and deny rules were not checked against known user IDs: %v", err)
	}
	k.known = make(map[string]*identity.Identity, len(users))
	for i := range users {
		k.known[users[i].Subject] = &users[i]
	}

	if c.history == nil {
		c.history, err = readHistory(ctx, c.store, k.view, c.denies)
		if err != nil {
			k.warn("", nil, "cannot tell whether a provider has changed since a user was blocked or denied: %v", err)
		}
	}

	k.history = cmp.Or(c.history, &history{})
	k.changedSettings()
	k.sharedAddresses()
	return k.out
}

// accounts lists the blocked and denied accounts.
func (k *check) accounts() (accounts []string) {
	for _, r := range k.blocks {
		accounts = append(accounts, r.Value)
	}
	for _, d := range k.denies {
		accounts = append(accounts, d.account)
	}
	return accounts
}

func (k *check) warn(provider string, objects []string, format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if provider != "" {
		text = "identity provider " + provider + ": " + text
		objects = append(diag.IdentityProvider.Refs(provider), objects...)
	}
	k.out = append(k.out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_USER_IDS,
		Subject: provider, Objects: objects, Text: text, Command: "iapmesh get revocations"})
}

func some(names []string) string { return phrase.Some(names, maxNamed) }

func (d deny) String() string { return d.account + " in " + d.in.String() }
