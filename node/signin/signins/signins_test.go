package signins_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	ana  = "okta/ana"
	host = "billing.example.com"
)

// cluster simulates three control nodes that share their records, one of which is the leader. It is also a
// fake identity provider that rotates the refresh token on each use, and ends the sign-in if a token is
// reused.
type cluster struct {
	t               testing.TB
	nodes           []*signins.SignIns
	view            *state.View
	viewMu          sync.RWMutex
	secret          []byte
	proxy           *keyring.Node
	groups          []string // the groups that the provider returns for every user
	providerLatency time.Duration
	providerError   error // if set, every call to the provider fails with this error

	// intercept runs before each call of the provider, and can fail it. It may be nil.
	intercept     func(subject string) error
	readOnlyUntil time.Time // commits fail until then

	scanLatency time.Duration // how long a scan of all records takes
	scanCount   int           // the number of scans of all records; guarded by mu

	unreadable  bool // the provider's response cannot be parsed
	interrupted bool // the provider's groups cannot be fetched
	tokenSize   int  // the length to which refresh tokens are padded; 0 means no padding

	log lockedBuffer // the warnings of all nodes

	neverRevokes bool // the provider has no revocation endpoint, and a reused token is merely refused

	mu       sync.Mutex
	records  map[string][]byte
	term     store.Term
	leader   int
	since    time.Time
	killed   bool              // former leaders do not hand over new refresh tokens
	valid    map[string]string // refresh token → subject
	used     map[string]bool
	calls    int
	reused   int
	revoked  []string // the revoked session IDs and subjects
	recorded []*audit.Record
	cutoffs  []offline.Cutoff
}

func newCluster(t testing.TB) *cluster {
	docs, err := resource.Parse("mesh.yaml",
		[]byte("kind: Settings\nname: mesh\nissuer: https://auth.example.com\nsign_in_host: auth.example.com\n"))
	if err != nil {
		t.Fatal(err)
	}
	config, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}

	c := &cluster{t: t, secret: make([]byte, 32), records: map[string][]byte{}, valid: map[string]string{},
		used: map[string]bool{}, proxy: &keyring.Node{ID: "proxy-1", Roles: []keyring.Role{keyring.RoleProxy},
			State: keyring.NodeActive}}
	_, _ = rand.Read(c.secret)
	at := revision.Revision{Epoch: 1, Index: 5}
	c.view = &state.View{Revision: at, Config: config, Keyring: keyring.NewSnapshot(at, keyring.Contents{
		Nodes: map[string]*keyring.Node{c.proxy.ID: c.proxy}})}

	for i := range 3 {
		c.nodes = append(c.nodes, signins.New(signins.Config{
			Records: c, Views: c, Secrets: c, Provider: c, Now: time.Now,
			Logger: slog.New(slog.NewTextHandler(&c.log, &slog.HandlerOptions{Level: slog.LevelWarn})),
			Leading: func() (store.Term, time.Time) {
				c.mu.Lock()
				defer c.mu.Unlock()
				if c.leader != i {
					return 0, time.Time{}
				}
				return c.term, c.since
			},
			Revoke: c.revoke,
			CommitCutoff: func(_ context.Context, cutoff offline.Cutoff) error {
				c.mu.Lock()
				defer c.mu.Unlock()
				c.cutoffs = append(c.cutoffs, cutoff)
				return nil
			},
			Record: func(r *audit.Record) {
				c.mu.Lock()
				defer c.mu.Unlock()
				c.recorded = append(c.recorded, r)
			},
			HandOver: func(ctx context.Context, in *iapmeshv1.SignIn) error {
				c.mu.Lock()
				killed := c.killed
				c.mu.Unlock()
				if killed {
					return nil // the provider's response is lost with the process
				}
				control := &keyring.Node{ID: fmt.Sprint("ctl-", i), Roles: []keyring.Role{keyring.RoleControl}}
				return c.currentLeader().Keep(ctx, control, in)
			},
		}))
	}

	c.elect(0)
	c.since = c.since.Add(-time.Minute)
	return c
}

func (c *cluster) revoke(
	_ context.Context, _ string, req *iapmeshv1.RevokeRequest,
) (string, revision.Revision, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.revoked = append(c.revoked, req.Value)
	return req.Value, c.view.Revision, nil
}

func (c *cluster) elect(node int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.term, c.leader, c.since = c.term+1, node, time.Now()
}

func (c *cluster) currentLeader() *signins.SignIns {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.nodes[c.leader]
}

func (c *cluster) Load() *state.View {
	c.viewMu.RLock()
	defer c.viewMu.RUnlock()
	return c.view
}

// setView replaces the view while checks are running.
func (c *cluster) setView(v *state.View) {
	c.viewMu.Lock()
	defer c.viewMu.Unlock()
	c.view = v
}

func (c *cluster) Open(_ *keyring.Snapshot, group, name string) ([]byte, error) {
	if group != keyring.GroupControl || name != keyring.SecretSignIns {
		return nil, fault.New(fault.NotFound, "no such secret")
	}
	return c.secret, nil
}

func (c *cluster) Record(_ context.Context, key string) ([]byte, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if value, there := c.records[key]; there {
		return value, nil
	}
	return nil, fault.New(fault.NotFound, "no such record")
}

func (c *cluster) Records(context.Context) iter.Seq2[store.Entry, error] {
	c.mu.Lock()
	records := maps.Clone(c.records)
	c.scanCount++
	c.mu.Unlock()
	<-time.After(c.scanLatency)

	return func(yield func(store.Entry, error) bool) {
		for _, key := range slices.Sorted(maps.Keys(records)) {
			if !yield(store.Entry{Key: key, Value: records[key]}, nil) {
				return
			}
		}
	}
}

func (c *cluster) WriteRecords(_ context.Context, t store.Txn) error {
	if err := t.ValidateRecords(); err != nil {
		return err
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Now().Before(c.readOnlyUntil) {
		return fault.New(fault.Unavailable, "no quorum")
	}
	if t.Term != c.term {
		return fault.New(fault.Conflict, "another term")
	}

	for _, e := range t.Puts {
		c.records[e.Key] = e.Value
	}
	for _, key := range t.Deletes {
		delete(c.records, key)
	}
	return nil
}

func (c *cluster) Refresh(ctx context.Context, _ *state.View, subject, token string) (signins.Answer, error) {
	if c.intercept != nil {
		if err := c.intercept(subject); err != nil {
			return signins.Answer{}, err
		}
	}

	c.mu.Lock()
	c.calls++
	failing := c.providerError
	c.mu.Unlock()

	select {
	case <-time.After(c.providerLatency):
	case <-ctx.Done():
	}
	if failing != nil {
		return signins.Answer{}, failing
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.used[token] {
		c.reused++
		maps.DeleteFunc(c.valid, func(_, of string) bool { return of == subject && !c.neverRevokes })
	}
	if c.valid[token] != subject {
		return signins.Answer{}, fault.New(fault.Unauthenticated, "invalid_grant")
	}

	delete(c.valid, token)
	c.used[token] = true
	next := rand.Text()
	next += strings.Repeat("x", max(0, c.tokenSize-len(next)))
	c.valid[next] = subject

	if ctx.Err() != nil { // the token has been rotated, but the caller has already given up
		return signins.Answer{}, signins.ErrNoAnswer
	}
	if c.interrupted {
		return signins.Answer{Identity: identity.Identity{Subject: subject, GroupsUnknown: true}, RefreshToken: next,
			Interrupted: true}, nil
	}
	if c.unreadable {
		return signins.Answer{RefreshToken: next}, fault.New(fault.Unavailable, "claims: not a JSON object")
	}
	return signins.Answer{Identity: identity.Identity{Subject: subject, Groups: c.groups,
		Email: strings.TrimPrefix(subject, "okta/") + "@example.com"}, RefreshToken: next}, nil
}

func (c *cluster) Revoke(_ context.Context, _ *state.View, subject, token string) error {
	if c.neverRevokes {
		return nil
	}

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.valid[token] != subject {
		c.t.Errorf("the leader revoked a refresh token that does not belong to %s", subject)
	}
	delete(c.valid, token)
	return nil
}

// signIn stores a sign-in on the leader, and returns its ID and the browser's renewal secret.
func (c *cluster) signIn(subject string, refreshToken bool) (id, secret string) {
	c.t.Helper()
	return c.signInAt(subject, refreshToken, "")
}

// signInAt is like signIn, but also sets the provider's session ID.
func (c *cluster) signInAt(subject string, refreshToken bool, session string) (id, secret string) {
	c.t.Helper()
	id, key := rand.Text(), rand.Text()
	in := &iapmeshv1.SignIn{SessionId: id, RenewalKey: key,
		Identity: signins.IdentityProto(identity.Identity{Subject: subject, Email: strings.TrimPrefix(subject, "okta/") +
			"@example.com"}), Revision: state.RevisionProto(c.view.Revision), ProviderSession: session,
		SignedInAt: state.Stamp(time.Now()), CheckedAt: state.Stamp(time.Now())}
	if refreshToken {
		in.RefreshToken = rand.Text()
		c.mu.Lock()
		c.valid[in.RefreshToken] = subject
		c.mu.Unlock()
	}

	if err := c.currentLeader().Keep(c.t.Context(), c.proxy, in); err != nil {
		c.t.Fatal(err)
	}
	return id, signins.RenewalSecret(key, host)
}

// sessions counts the sign-in records, excluding the per-user records.
func (c *cluster) sessions() (n int) {
	for key := range c.records {
		if !strings.HasPrefix(key, "sign-in/user/") {
			n++
		}
	}
	return n
}

func TestConcurrentRenewalsCallProviderOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		c.providerLatency, c.groups = time.Second, []string{"okta/finance"}
		id, secret := c.signIn(ana, true)

		for round := range 10 {
			time.Sleep(40 * time.Minute)
			var all sync.WaitGroup
			for range 20 {
				all.Go(func() {
					got, err := c.currentLeader().Renew(t.Context(), id, host, secret)
					if err != nil || got.Unchecked || !slices.Equal(got.Identity.Groups, c.groups) {
						t.Errorf("round %d: Renew = %v, error %v; want a checked renewal with the current groups", round, got, err)
					}
				})
			}
			all.Wait()
		}

		if c.calls != 10 || c.reused != 0 {
			t.Errorf("%d calls to the provider in 10 rounds, %d with a used refresh token; want 10 and 0", c.calls, c.reused)
		}
	})
}

func TestOnlyProviderRefusalEndsSignInPermanently(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		answer error
		after  time.Duration
		over   bool
	}{
		"no":                         {fault.New(fault.Unauthenticated, "invalid_grant"), 40 * time.Minute, true},
		"no answer":                  {fault.New(fault.Unavailable, "down"), 40 * time.Minute, false},
		"no answer for 4 hours":      {fault.New(fault.Unavailable, "down"), 4 * time.Hour, false},
		"no answer for 5 hours":      {fault.New(fault.Unavailable, "down"), 5*time.Hour + time.Minute, true},
		"a wrong secret of ours":     {fault.New(fault.Unavailable, "invalid_client"), 40 * time.Minute, false},
		"an answer that is no sense": {fault.New(fault.Internal, "?"), 40 * time.Minute, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				id, secret := c.signIn(ana, true)
				time.Sleep(tc.after)

				c.providerError = tc.answer
				got, err := c.currentLeader().Renew(t.Context(), id, host, secret)
				if over := fault.Is(err, fault.Unauthenticated); over != tc.over || !over && (err != nil || !got.Unchecked) {
					t.Fatalf("Renew = %v, error %v; want Unauthenticated: %v, and an unchecked renewal otherwise", got, err, tc.over)
				}

				c.providerError = nil
				time.Sleep(time.Minute)
				_, err = c.currentLeader().Renew(t.Context(), id, host, secret)
				if gone := errors.Is(err, signins.ErrOver); gone != fault.Is(tc.answer, fault.Unauthenticated) {
					t.Errorf("Renew after the provider recovered: got error %v, want ErrOver only if the provider had refused the token",
						err)
				}
			})
		})
	}
}

// The provider has rotated the refresh token even if the rest of its response cannot be read. Using the old
// token again would end the sign-in.
func TestUnreadableProviderResponseKeepsNewRefreshToken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		id, secret := c.signIn(ana, true)
		time.Sleep(40 * time.Minute)

		for _, c.unreadable = range []bool{true, true, false} {
			got, err := c.currentLeader().Renew(t.Context(), id, host, secret)
			if err != nil || got.Unchecked != c.unreadable {
				t.Errorf("unreadable response %v: Renew = %v, error %v; want it unchecked only if unreadable",
					c.unreadable, got, err)
			}
			time.Sleep(time.Minute)
		}

		if c.calls != 3 || c.reused != 0 {
			t.Errorf("%d calls to the provider, %d with a used refresh token; want 3 and 0", c.calls, c.reused)
		}
	})
}

func TestRenewRejectsWrongSecretSessionOrHost(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		id, secret := c.signIn(ana, true)
		other, _ := c.signIn("okta/bob", true)

		for name, tc := range map[string][2]string{
			"another secret":          {id, rand.Text()},
			"no secret":               {id, ""},
			"another session's":       {other, secret},
			"a session that is not":   {rand.Text(), secret},
			"no session's id":         {"../" + id, secret},
			"a session's id too long": {strings.Repeat("x", 1000), secret},
		} {
			if _, err := c.currentLeader().Renew(t.Context(), tc[0], host, tc[1]); !errors.Is(err, signins.ErrOver) {
				t.Errorf("%s: Renew: got error %v, want ErrOver", name, err)
			}
		}
		if _, err := c.currentLeader().Renew(t.Context(), id, "payroll.example.com", secret); !errors.Is(err, signins.ErrOver) {
			t.Errorf("Renew with the cookie of another host: got error %v, want ErrOver", err)
		}

		if err := c.currentLeader().End(t.Context(), id); err != nil {
			t.Fatal(err)
		}
		if _, err := c.currentLeader().Renew(t.Context(), id, host, secret); !errors.Is(err, signins.ErrOver) {
			t.Errorf("Renew after the sign-out: got error %v, want ErrOver", err)
		}

		for key, value := range c.records {
			if strings.Contains(string(value), "okta/bob") {
				t.Errorf("record %s contains its user's subject in plaintext", key)
			}
		}
	})
}

// Only the mesh has the refresh token, so only the mesh can revoke it at the provider.
func TestEndingSessionRevokesRefreshTokenAtProvider(t *testing.T) {
	t.Parallel()
	revoke := func(c *cluster, kind keyring.RevocationKind, value string) {
		at := revision.Revision{Epoch: 1, Index: 9}
		c.view = &state.View{Revision: at, Config: c.view.Config, Keyring: keyring.NewSnapshot(at, keyring.Contents{
			Nodes: c.view.Keyring.Nodes, Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{
				kind: {value: {Kind: kind, Value: value, Revision: at}}}})}
	}

	for name, end := range map[string]func(c *cluster, id, secret string) error{
		"the user signs out": func(c *cluster, id, _ string) error { return c.currentLeader().End(c.t.Context(), id) },
		"an administrator ends the session": func(c *cluster, id, _ string) error {
			revoke(c, keyring.RevokeSession, id)
			return c.currentLeader().Sweep(c.t.Context())
		},
		"an administrator ends all sessions of the user": func(c *cluster, _, _ string) error {
			revoke(c, keyring.RevokeSubject, ana)
			return c.currentLeader().Sweep(c.t.Context())
		},
		"the browser of a revoked user comes first": func(c *cluster, id, secret string) error {
			revoke(c, keyring.RevokeSubject, ana)
			if _, err := c.currentLeader().Renew(c.t.Context(), id, host, secret); !errors.Is(err, signins.ErrOver) {
				c.t.Errorf("Renew for a revoked user: got error %v, want ErrOver", err)
			}
			return nil
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t)
				id, secret := c.signIn(ana, true)
				c.signIn("okta/bob", true)

				if err := end(c, id, secret); err != nil {
					t.Fatal(err)
				}
				synctest.Wait()
				if len(c.valid) != 1 || c.sessions() != 1 {
					t.Errorf("%d refresh tokens and %d records are left, want only bob's one of each", len(c.valid), c.sessions())
				}
			})
		})
	}
}

func TestNewLeaderRenewsLongIdleSignInAfterProviderCheck(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		id, secret := c.signIn(ana, true)
		time.Sleep(6 * time.Hour) // beyond session.offline
		c.elect(1)

		if got, err := c.currentLeader().Renew(t.Context(), id, host, secret); err != nil || got.Unchecked {
			t.Errorf("Renew just after the election = %v, error %v; want a checked renewal", got, err)
		}
	})
}

func TestRenewalStopsAfterRevocationOrExpiry(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		id, secret := c.signIn(ana, true)
		browserOnly, itsSecret := c.signIn("okta/bob", false)
		time.Sleep(40 * time.Minute)
		if _, err := c.currentLeader().Renew(t.Context(), browserOnly, host, itsSecret); !errors.Is(err, signins.ErrAskBrowser) {
			t.Errorf("Renew without a refresh token: got error %v, want ErrAskBrowser", err)
		}

		for _, tc := range []struct {
			proxy keyring.NodeState
			want  error
		}{{keyring.NodeLeft, nil}, {keyring.NodeQuarantined, signins.ErrOver}, {keyring.NodeRevoked, signins.ErrOver}} {
			ofNode, itsSecret := c.signIn(ana, true)
			c.proxy.State = tc.proxy
			if _, err := c.currentLeader().Renew(t.Context(), ofNode, host, itsSecret); !errors.Is(err, tc.want) {
				t.Errorf("Renew of a sign-in from a node that is %s: got error %v, want %v", tc.proxy, err, tc.want)
			}
			c.proxy.State = keyring.NodeActive
		}

		revoked := keyring.Revocation{Kind: keyring.RevokeSubject, Value: ana,
			Revision: revision.Revision{Epoch: 1, Index: 9}}
		at := revision.Revision{Epoch: 1, Index: 9}
		before := c.view
		c.view = &state.View{Revision: at, Config: before.Config, Keyring: keyring.NewSnapshot(at, keyring.Contents{
			Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{
				keyring.RevokeSubject: {ana: &revoked}}})}
		if _, err := c.currentLeader().Renew(t.Context(), id, host, secret); !errors.Is(err, signins.ErrOver) {
			t.Errorf("Renew for a revoked user: got error %v, want ErrOver", err)
		}

		c.view = before
		id, secret = c.signIn(ana, true)
		time.Sleep(10 * time.Minute)
		c.view = &state.View{Revision: at, Config: before.Config, Keyring: keyring.NewSnapshot(at, keyring.Contents{
			Nodes: map[string]*keyring.Node{"px": {ID: "px", Roles: []keyring.Role{keyring.RoleProxy},
				State: keyring.NodeRevoked, StateSince: time.Now()}}})}
		if _, err := c.currentLeader().Renew(t.Context(), id, host, secret); !errors.Is(err, signins.ErrOver) {
			t.Errorf("Renew after the revocation of a proxy that may have seen the cookie: got error %v, want ErrOver", err)
		}

		c.view = before
		id, secret = c.signIn(ana, true)
		time.Sleep(12*time.Hour + time.Minute)
		if _, err := c.currentLeader().Renew(t.Context(), id, host, secret); !errors.Is(err, signins.ErrOver) {
			t.Errorf("Renew after 12 hours: got error %v, want ErrOver", err)
		}
		if err := c.currentLeader().Sweep(t.Context()); err != nil || c.sessions() != 0 {
			t.Errorf("after Sweep: %d records left, error %v; want no records and no error", c.sessions(), err)
		}
	})
}

// A compromised proxy must not take over a sign-in from another proxy.
func TestProxyCannotOverwriteAnotherProxysSignIn(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		id, _ := c.signIn(ana, true)
		thief := &keyring.Node{ID: "proxy-2", Roles: []keyring.Role{keyring.RoleProxy}, State: keyring.NodeActive}
		c.view.Keyring.Nodes[thief.ID] = thief

		key := rand.Text()
		forged := &iapmeshv1.SignIn{SessionId: id, RenewalKey: key,
			Identity:   signins.IdentityProto(identity.Identity{Subject: ana, Groups: []string{"okta/admins"}}),
			SignedInAt: state.Stamp(time.Now()), CheckedAt: state.Stamp(time.Now().Add(time.Second)),
			Revision: state.RevisionProto(c.view.Revision), NodeId: "proxy-1"}
		if err := c.currentLeader().Keep(t.Context(), thief, forged); !fault.Is(err, fault.Denied) {
			t.Errorf("Keep of another proxy's sign-in: got error %v, want Denied", err)
		}

		forged.SessionId = rand.Text()
		if err := c.currentLeader().Keep(t.Context(), thief, forged); err != nil {
			t.Fatal(err)
		}
		got, err := c.currentLeader().Renew(t.Context(), forged.SessionId, host, signins.RenewalSecret(key, host))
		if err != nil || got.NodeId != "proxy-2" {
			t.Errorf("the sign-in is attributed to node %q (error %v), want its real sender proxy-2", got.GetNodeId(), err)
		}
	})
}

// WatchRecords never starts to watch, so followers scan the records for each query.
func (*cluster) WatchRecords(ctx context.Context, _ func([]string)) error {
	<-ctx.Done()
	return ctx.Err()
}
