package doctor

import (
	"context"
	"fmt"
	"iter"
	"net"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// signIns provides the stored sign-ins. It is implemented by signins.SignIns.
type signIns interface {
	Directory(ctx context.Context) (*directory.Users, error)
	ScanSessions(ctx context.Context) (iter.Seq[*directory.Entry], error)
}

// history provides the past manifests. It is implemented by store.Reader.
type history interface {
	List(ctx context.Context, prefix string) ([]store.Entry, store.Revision, error)
}

// providerUse describes the sign-ins through one provider that succeeded with its current configuration.
type providerUse struct {
	since  time.Time       // when the provider, its client secret or the Settings last changed
	latest time.Time       // zero if nobody has signed in since then
	ports  map[string]bool // the HTTPS ports of the nodes at which users signed in to applications
}

// signInProvesFor is how long a sign-in passes a check. It is limited because the provider may change its
// side, for example by revoking the client secret. If a sign-in then fails, a warning reports that.
const signInProvesFor = time.Hour

// citeSignIns completes the checks that only a real sign-in can decide, if one has succeeded recently. The
// checks must not have been merged yet.
func (r *round) citeSignIns(ctx context.Context, checks []*iapmeshv1.Check) {
	if r.SignIns == nil || r.History == nil || !slices.ContainsFunc(checks, health.NeedsSignIn) {
		return
	}
	uses, err := r.providerUses(ctx)
	if err != nil {
		return // the checks still ask for a sign-in
	}

	for _, c := range checks {
		providers := diag.IdentityProvider.Names(c.Objects)
		if !health.NeedsSignIn(c) || len(providers) != 1 || len(c.Nodes) != 1 {
			continue
		}
		use := uses[providers[0]]
		if use == nil || use.latest.IsZero() {
			continue
		}

		if c.Code == diag.CheckRedirectURI {
			if len(use.ports) == 0 {
				continue // the console has its own redirect URI
			}

			// The redirect URI includes the port that users connect to, so a sign-in at another port proves nothing.
			_, name, _ := strings.Cut(c.Nodes[0], "/")
			host := signInHosts(r.view, r.ids[name])[0]
			if !use.ports[portOrHTTPS(host)] {
				c.Cause = "users have signed in, but only at nodes with another HTTPS port"
				c.Remedy = "if users access " + host + ", check that this address is registered with the provider"
				continue
			}
		}

		use.judge(c, r.Now())
	}
}

// judge decides a check by the latest sign-in.
func (u *providerUse) judge(c *iapmeshv1.Check, now time.Time) {
	at := phrase.Time(u.latest)
	if now.Sub(u.latest) > signInProvesFor {
		c.Cause = "it worked for the last sign-in at " + at + ", but may have been changed at the provider since"
		return
	}

	c.Result, c.Remedy = iapmeshv1.CheckResult_CHECK_RESULT_OK, ""
	c.Cause = "users have signed in with the current configuration, most recently at " + at
}

func portOrHTTPS(address string) string {
	if _, port, err := net.SplitHostPort(address); err == nil {
		return port
	}
	return "443"
}

// providerUses returns the use of each configured provider, by name.
func (r *round) providerUses(ctx context.Context) (map[string]*providerUse, error) {
	uses, err := r.providerChanges(ctx)
	if err != nil {
		return nil, err
	}
	users, err := r.SignIns.Directory(ctx)
	if err != nil {
		return nil, fmt.Errorf("list users: %w", err)
	}
	sessions, err := r.SignIns.ScanSessions(ctx)
	if err != nil {
		return nil, fmt.Errorf("list sessions: %w", err)
	}

	// A user's last sign-in outlasts their sessions, but a later sign-in elsewhere replaces it, so read both.
	for _, e := range slices.AppendSeq(slices.Clone(users.All()), sessions) {
		provider, _, _ := strings.Cut(e.Subject, "/")
		use, at := uses[provider], e.SignedInAt()
		if use == nil || at.Before(use.since.Truncate(time.Second)) { // sign-in times are whole seconds
			continue
		}

		if at.After(use.latest) {
			use.latest = at
		}
		if n := r.view.Keyring.Nodes[e.NodeID]; n != nil && !e.AtConsole() {
			use.ports[portOrHTTPS(n.Addresses.Proxy)] = true
		}
	}
	return uses, nil
}

// providerChanges returns a providerUse without sign-ins for each configured provider.
func (r *round) providerChanges(ctx context.Context) (map[string]*providerUse, error) {
	if r.view.Config.Settings == nil {
		return nil, nil
	}
	manifests, _, err := r.History.List(ctx, state.PrefixPastManifest)
	if err != nil {
		return nil, fmt.Errorf("list past manifests: %w", err)
	}

	changed := map[resource.Ref]time.Time{}
	for _, e := range manifests { // oldest first
		past := new(iapmeshv1.PastManifest)
		if err := proto.Unmarshal(e.Value, past); err != nil {
			return nil, fmt.Errorf("decode %s: %w", e.Key, err)
		}
		for _, d := range past.Differences {
			changed[resource.Ref{Kind: d.Kind, Name: d.Name}] = state.Time(past.ReplacedAt)
		}
	}

	uses := map[string]*providerUse{}
	for name, p := range r.view.Config.Providers {
		settings := r.view.Config.Settings
		times := []time.Time{
			changed[resource.Ref{Kind: settings.Kind, Name: settings.Name}],
			changed[resource.Ref{Kind: p.Kind, Name: name}],
		}
		secret := keyring.GroupProxies + "/" + keyring.UserSecret(p.OIDC.ClientSecret.Secret)
		if s := r.view.Keyring.Secrets[secret]; s != nil {
			times = append(times, s.At)
		}
		uses[name] = &providerUse{since: slices.MaxFunc(times, time.Time.Compare), ports: map[string]bool{}}
	}
	return uses, nil
}
