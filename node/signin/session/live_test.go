package session_test

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

var errDenied = fault.New(fault.Denied, "no longer in the group")

// A node that learns of its own removal gets a new view with an unchanged revision. A request that the
// earlier view allowed must still be canceled.
func TestRegisterRechecksNewViewWithSameRevision(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	live := session.NewLive(session.LiveConfig{Node: "bill", Now: m.clock})
	_, s := m.signIn("eu")
	before := m.view

	m.editNode("bill", func(n *keyring.Node) { n.State = keyring.NodeQuarantined })
	sameRevision := *m.view
	sameRevision.Revision = before.Revision
	live.Recheck(&sameRevision)

	ctx, release := live.Register(t.Context(),
		session.Entry{View: before, Session: s, Route: m.route("billing")})
	defer release()
	if !errors.Is(context.Cause(ctx), session.ErrNodeEnded) {
		t.Errorf("cancellation cause = %v, want ErrNodeEnded", context.Cause(ctx))
	}
}

func TestRecheckCancelsRequestsThatLostAccess(t *testing.T) {
	t.Parallel()
	deny := func(*state.View) error { return errDenied }
	for name, tc := range map[string]struct {
		decide func(*state.View) error
		change func(m *mesh, s *session.Session)
		want   error // the cancellation cause; nil if the request continues
	}{
		"nothing changed": {deny, func(m *mesh, _ *session.Session) { m.commit(func(*keyring.Contents) {}) }, nil},
		"session revoked": {nil,
			func(m *mesh, s *session.Session) { m.revoke(keyring.RevokeSession, s.ID, false) }, session.ErrRevoked},
		"user revoked": {nil, func(m *mesh, s *session.Session) {
			m.revoke(keyring.RevokeSubject,
				s.Identity.Subject, false)
		}, session.ErrRevoked},
		"minting node out": {nil, func(m *mesh, _ *session.Session) { m.setEUNodeState(keyring.NodeQuarantined) },
			session.ErrRevoked},
		"minting node left": {nil, func(m *mesh, _ *session.Session) {
			m.setEUNodeState(keyring.NodeLeft)
		}, nil},
		"signing key revoked": {nil, func(m *mesh, _ *session.Session) { m.setEUKeyState(keyring.SigningRevoked) },
			session.ErrRevoked},
		"this node out": {nil, func(m *mesh, _ *session.Session) {
			m.editNode("bill", func(n *keyring.Node) { n.State = keyring.NodeQuarantined })
		}, session.ErrNodeEnded},
		"route gone": {nil, func(m *mesh, _ *session.Session) {
			m.apply(settingsYAML + strings.ReplaceAll(routesYAML, "name: billing", "name: invoices"))
		}, session.ErrRouteGone},
		"issuer changed": {nil, func(m *mesh, _ *session.Session) {
			m.apply(strings.Replace(settingsYAML, "https://mesh.", "https://other.", 1) + routesYAML)
		}, session.ErrInvalid},
		"decision changed": {deny, func(m *mesh, _ *session.Session) { m.apply(settingsYAML + routesYAML) },
			errDenied},
		"decision unchanged": {func(*state.View) error { return nil },
			func(m *mesh, _ *session.Session) { m.apply(settingsYAML + routesYAML) }, nil},
	} {
		for _, late := range []bool{false, true} {
			t.Run(name+map[bool]string{false: "", true: ", before it was registered"}[late], func(t *testing.T) {
				t.Parallel()
				m := newMesh(t)
				live := session.NewLive(session.LiveConfig{Node: "bill", Now: m.clock})
				_, s := m.signIn("eu")
				e := session.Entry{View: m.view, Session: s, Route: m.route("billing"), Decide: tc.decide}

				var ctx context.Context
				var release func()
				if late {
					tc.change(m, s)
					live.Recheck(m.view)
					ctx, release = live.Register(t.Context(), e)
				} else {
					ctx, release = live.Register(t.Context(), e)
					tc.change(m, s)
					live.Recheck(m.view)
				}
				defer release()

				if tc.want == nil {
					if ctx.Err() != nil {
						t.Errorf("the request was canceled with %v, want it to continue", context.Cause(ctx))
					}
					return
				}
				if !errors.Is(context.Cause(ctx), tc.want) {
					t.Errorf("cancellation cause = %v, want %v", context.Cause(ctx), tc.want)
				}
			})
		}
	}
}

// A recheck with an older view must not cancel a request that a newer view allowed.
func TestRecheckWithOlderViewDoesNotCancelRequestAllowedByNewerView(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	old := m.view
	m.join("new", "")
	_, s := m.signIn("new")

	live := session.NewLive(session.LiveConfig{Now: m.clock})
	ctx, release := live.Register(t.Context(),
		session.Entry{View: m.view, Session: s, Route: m.route("billing")})
	defer release()

	live.Recheck(old)
	if ctx.Err() != nil {
		t.Errorf("the request was canceled with %v, want it to continue", context.Cause(ctx))
	}
}

// A new view arrives during the re-evaluation that runs every minute, as when a membership is extended at
// the last moment.
func TestDenialIsReevaluatedIfViewChangesDuringPeriodicRecheck(t *testing.T) {
	t.Parallel()
	for name, want := range map[string]error{"the new view allows": nil, "it refuses, too": errDenied} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newMesh(t)
			old, next := m.view, *m.view
			next.Revision.Index++
			synctest.Test(t, func(t *testing.T) {
				live := session.NewLive(session.LiveConfig{})
				go live.Run(t.Context())
				live.Recheck(old)

				var replaced atomic.Bool
				open, release := live.Register(t.Context(), session.Entry{View: old, Route: m.route("billing"),
					Decide: func(view *state.View) error {
						if view != old {
							return want
						}
						live.Recheck(&next)
						replaced.Store(true)
						return errDenied
					}})
				defer release()

				time.Sleep(time.Minute + time.Second)
				if cause := context.Cause(open); !replaced.Load() || !errors.Is(cause, want) {
					t.Errorf("cancellation cause = %v, want %v; view replaced = %t, want true", cause, want, replaced.Load())
				}
			})
		})
	}
}

func TestStatsCountOpenSessionsRequestsAndStreams(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	live := session.NewLive(session.LiveConfig{Now: m.clock})
	_, one := m.signIn("eu")
	_, two := m.signIn("eu")

	var releases []func()
	for _, e := range []session.Entry{{Session: one}, {Session: one, Stream: true}, {Session: two},
		{Stream: true}} {
		e.View, e.Route = m.view, m.route("billing")
		_, release := live.Register(t.Context(), e)
		releases = append(releases, release)
	}

	if diff := cmp.Diff(session.Stats{Sessions: 2, Requests: 2, Streams: 2}, live.Stats(nil)); diff != "" {
		t.Errorf("Stats differ (-want +got):\n%s", diff)
	}
	recent := slices.Values([]string{one.ID, "another"})
	if diff := cmp.Diff(session.Stats{Sessions: 3, Requests: 2, Streams: 2}, live.Stats(recent)); diff != "" {
		t.Errorf("Stats with recent sessions differ (-want +got):\n%s", diff)
	}

	for _, release := range releases {
		release()
		release() // a second release must be harmless
	}
	if diff := cmp.Diff(session.Stats{}, live.Stats(nil)); diff != "" {
		t.Errorf("Stats after the release differ (-want +got):\n%s", diff)
	}
}

func TestTimeConditionsAndExpiryCancelOpenRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMesh(t)
		m.now = time.Now()
		live := session.NewLive(session.LiveConfig{})
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() {
			if err := live.Run(ctx); err != nil {
				t.Error(err)
			}
		})

		began := time.Now()
		_, s := m.signIn("eu")
		open, release := live.Register(ctx, session.Entry{View: m.view, Session: s, Route: m.route("billing"),
			Stream: true})
		defer release()

		officeHours := began.Add(30 * time.Minute)
		office, release2 := live.Register(ctx, session.Entry{View: m.view, Route: m.route("billing"),
			Decide: func(*state.View) error {
				if time.Now().Before(officeHours) {
					return nil
				}
				return errDenied
			}})
		defer release2()

		<-office.Done()
		if after := time.Since(began); !errors.Is(context.Cause(office), errDenied) || after > 31*time.Minute {
			t.Errorf("request with a time condition: canceled with %v after %s, want errDenied within 31m",
				context.Cause(office), after)
		}

		<-open.Done()
		end := time.Hour + keyring.Skew
		if after := time.Since(began); !errors.Is(context.Cause(open), session.ErrExpired) ||
			after < end-time.Second || after > end+2*time.Second {
			t.Errorf("stream with an expiring token: canceled with %v after %s, want ErrExpired after about %s",
				context.Cause(open), after, end)
		}

		cancel()
		wg.Wait()
	})
}

// However Register and Recheck interleave, no request may survive the view that revokes its session.
func TestConcurrentRegisterNeverMissesRevocation(t *testing.T) {
	t.Parallel()
	m := newMesh(t)
	_, s := m.signIn("eu")
	good, route := m.view, m.route("billing")
	bad := m.revoke(keyring.RevokeSession, s.ID, false)

	for range 200 {
		live := session.NewLive(session.LiveConfig{Now: m.clock})
		var open atomic.Int64
		var wg sync.WaitGroup
		for range 4 {
			wg.Go(func() {
				for range 5 {
					ctx, release := live.Register(t.Context(), session.Entry{View: good, Session: s, Route: route})
					open.Add(1)
					wg.Go(func() {
						<-ctx.Done()
						if !errors.Is(context.Cause(ctx), session.ErrRevoked) {
							t.Errorf("cancellation cause = %v, want ErrRevoked", context.Cause(ctx))
						}
						release()
						open.Add(-1)
					})
				}
			})
		}

		wg.Go(func() { live.Recheck(bad) })
		wg.Wait() // hangs if a request misses the revocation
		if n := open.Load(); n != 0 {
			t.Fatalf("requests still open = %d, want 0", n)
		}
	}
}

func TestSessionValidityErrorTakesPrecedenceOverPolicyDenial(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMesh(t)
		_, s, err := session.NewMinter(m.keys["eu"], time.Now).Mint(m.view,
			session.Grant{Identity: identity.Identity{Subject: "okta/ana"}})
		if err != nil {
			t.Fatal(err)
		}

		live := session.NewLive(session.LiveConfig{})
		ctx, cancel := context.WithCancel(t.Context())
		var running sync.WaitGroup
		defer running.Wait()
		defer cancel()
		running.Go(func() { _ = live.Run(ctx) }) // Run never returns an error

		var decided atomic.Bool
		open, release := live.Register(ctx, session.Entry{View: m.view, Session: s, Route: m.route("billing"),
			Decide: func(*state.View) error {
				decided.Store(true)
				return session.ErrRouteGone
			},
			Holds: func(*state.View) error {
				if decided.Load() {
					return session.ErrNodeEnded
				}
				return nil
			}})
		defer release()

		<-open.Done()
		if cause := context.Cause(open); !errors.Is(cause, session.ErrNodeEnded) {
			t.Errorf("cancellation cause = %v, want ErrNodeEnded", cause)
		}
	})
}

// A WebSocket that stays open all day outlives its tokens. It is re-evaluated with each new token, and ends
// when the sign-in expires.
func TestStreamSurvivesTokenRenewalsUntilSignInExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := newMesh(t)
		minter := session.NewMinter(m.keys["eu"], time.Now)
		signedIn := time.Now()
		mint := func() (*session.Session, error) {
			_, s, err := minter.Mint(m.view, session.Grant{ID: "S1", SignedInAt: signedIn,
				Identity: identity.Identity{Subject: "okta/ana"}})
			return s, err
		}
		s, err := mint()
		if err != nil {
			t.Fatal(err)
		}

		live := session.NewLive(session.LiveConfig{Redecide: 1000 * time.Hour})
		live.Recheck(m.view)
		ctx, cancel := context.WithCancel(t.Context())
		var wg sync.WaitGroup
		wg.Go(func() {
			if err := live.Run(ctx); err != nil {
				t.Error(err)
			}
		})

		var renewed, decided atomic.Int64
		open, release := live.Register(ctx, session.Entry{View: m.view, Session: s, Route: m.route("billing"),
			Stream: true,
			Decide: func(*state.View) error { decided.Add(1); return nil },
			Renew: func(context.Context) (*session.Session, error) {
				if renewed.Add(1) == 3 { // one renewal fails
					return nil, fault.New(fault.Unavailable, "no leader")
				}
				return mint()
			}})
		defer release()

		<-open.Done()
		if after := time.Since(signedIn); !errors.Is(context.Cause(open), session.ErrExpired) ||
			after < 12*time.Hour || after > 12*time.Hour+2*keyring.Skew {
			t.Errorf("the stream was canceled with %v after %s, want ErrExpired after about 12h", context.Cause(open), after)
		}
		if n := decided.Load(); n < 20 {
			t.Errorf("the stream was re-evaluated %d times, want at least 20", n)
		}

		cancel()
		wg.Wait()
	})
}

func TestRequestAtTokenExpiryWaitsForRenewal(t *testing.T) {
	for name, c := range map[string]struct{ stream, renewed, lasts bool }{
		"renewed": {false, true, true}, "not renewed": {false, false, false}, "a stream": {true, true, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			m := newMesh(t)
			mint := func() (*session.Session, error) {
				_, s, err := session.NewMinter(m.keys["eu"], time.Now).Mint(m.view,
					session.Grant{ID: "S1", Identity: identity.Identity{Subject: "okta/ana"}})
				return s, err
			}
			s, err := mint()
			if err != nil {
				t.Fatal(err)
			}

			time.Sleep(time.Until(s.Expires.Add(keyring.Skew - time.Millisecond)))
			live := session.NewLive(session.LiveConfig{})
			go func() { _ = live.Run(t.Context()) }()
			open, release := live.Register(t.Context(), session.Entry{View: m.view, Session: s, Route: m.route("billing"),
				Stream: c.stream,
				Renew: func(context.Context) (*session.Session, error) {
					time.Sleep(3 * time.Second)
					if !c.renewed {
						return nil, session.ErrExpired
					}
					return mint()
				}})
			defer release()

			time.Sleep(4*time.Second + time.Millisecond)
			if cause := context.Cause(open); (cause == nil) != c.lasts {
				t.Errorf("%s: cancellation cause = %v, want the request to continue: %v", name, cause, c.lasts)
			}
		})
	}
}
