package gate_test

import (
	"context"
	"errors"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// sweepDelay is how long a new permit exists before the sweep starts watching it and records its decision.
const sweepDelay = 25 * time.Millisecond

// sweepFixture is a gate for use in a synctest bubble. The fixture also acts as the gate's spool.
type sweepFixture struct {
	t    *testing.T
	gate *gate.Gate
	live *session.Live
	view atomic.Pointer[state.View]

	appending atomic.Pointer[func(request string)] // called before each record is appended; may be nil
	mu        sync.Mutex
	decisions []string // request IDs of the recorded decisions
}

func newSweepFixture(t *testing.T) *sweepFixture {
	t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte("{kind: Route, name: a, hosts: [a.example.com], "+
		"upstreams: [{url: 'http://127.0.0.1:1'}], allow: [{anyone: true}]}"))
	if err != nil {
		t.Fatal(err)
	}
	config, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}

	s := &sweepFixture{t: t, live: session.NewLive(session.LiveConfig{})}
	s.publish(config, revision.Revision{Epoch: 1, Index: 1}, nil)
	s.gate = gate.New(gate.Config{
		Node: "n", Region: "eu", View: s.view.Load, Spool: s, RecordWait: time.Second, Live: s.live, Now: time.Now,
		Age:     func() (time.Duration, bool) { return 0, true },
		Decided: prometheus.ObserverFunc(func(float64) {}),
	})
	return s
}

func (s *sweepFixture) publish(c *resource.Configuration, at revision.Revision, revoked map[string]*keyring.Revocation) {
	view := &state.View{Revision: at, Config: c, Keyring: keyring.NewSnapshot(at, keyring.Contents{
		Nodes: map[string]*keyring.Node{"n": {ID: "n", ProvisioningKey: "key", State: keyring.NodeActive,
			Roles: []keyring.Role{keyring.RoleProxy}}},
		Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSession: revoked},
	})}
	s.view.Store(view)
	s.live.Recheck(view)
}

// revoke revokes the session of a request. In these tests, the session has the same ID as the request.
func (s *sweepFixture) revoke(id string) {
	at := revision.Revision{Epoch: 1, Index: 2}
	s.publish(s.view.Load().Config, at,
		map[string]*keyring.Revocation{id: {Kind: keyring.RevokeSession, Value: id, Revision: at}})
	synctest.Wait()
}

func (*sweepFixture) MaxBytes() int64        { return 80 << 20 }
func (*sweepFixture) Fullness() float64      { return 0 }
func (*sweepFixture) AdmitsAnonymous() error { return nil }
func (*sweepFixture) Healthy() error         { return nil }
func (*sweepFixture) Gap(string, string)     {}

func (s *sweepFixture) Append(r *audit.Record) (spool.Ticket, error) {
	if before := s.appending.Load(); before != nil {
		(*before)(r.RequestID)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.decisions = append(s.decisions, r.RequestID)
	return spool.Ticket{}, nil
}

// openPermit is a permit whose protocol counts how often it is interrupted.
type openPermit struct {
	noRules
	*gate.Permit
	interrupts atomic.Int64
}

func (o *openPermit) Interrupt() { o.interrupts.Add(1) }

func (s *sweepFixture) admit(id string) *openPermit {
	s.t.Helper()
	o, view := &openPermit{}, s.view.Load()
	who := &session.Session{ID: id, Minted: view.Revision, Identity: identity.Identity{Subject: "okta/ana"}}
	var err error
	o.Permit, err = s.gate.Admit(context.Background(), &gate.Request{
		ID: id, Host: "a.example.com", Method: "POST", Path: target.Path{Clean: "/"}, View: view,
		Route: view.Config.Route("a"), Forwarded: true, Protocol: o,
		Caller: gate.Caller{Session: who, Source: netip.MustParseAddr("192.0.2.1")},
	})
	if err != nil {
		s.t.Fatal(err)
	}
	return o
}

// wantAfter sleeps for d, and then checks the number of watched permits and the recorded decisions.
func (s *sweepFixture) wantAfter(d time.Duration, watched int, recorded ...string) {
	s.t.Helper()
	time.Sleep(d)
	synctest.Wait()
	s.mu.Lock()
	defer s.mu.Unlock()
	if got := s.live.Stats(nil).Requests; got != watched || !slices.Equal(s.decisions, recorded) {
		s.t.Errorf("watched permits = %d and recorded decisions = %q, want %d and %q", got, s.decisions, watched, recorded)
	}
}

func TestSweepStartsWatchingEachPermitAfterDelay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newSweepFixture(t)
		a := s.admit("a")
		s.wantAfter(sweepDelay/2, 0)

		b := s.admit("b")
		s.wantAfter(sweepDelay/2-1, 0)
		s.wantAfter(1, 1, "a")
		s.wantAfter(sweepDelay/2-1, 1, "a")
		s.wantAfter(1, 2, "a", "b")

		s.wantAfter(time.Hour, 2, "a", "b")
		c := s.admit("c") // the sweep's timer has stopped by now, and must start again
		s.wantAfter(sweepDelay, 3, "a", "b", "c")

		for _, p := range []*openPermit{a, b, c} {
			p.Close(gate.Outcome{})
		}
		s.wantAfter(0, 0, "a", "b", "c")
	})
}

func TestSweepSkipsClosedPermits(t *testing.T) {
	t.Parallel()
	ids := []string{"a", "b", "c"}
	for closed, id := range ids {
		synctest.Test(t, func(t *testing.T) {
			s := newSweepFixture(t)
			all := []*openPermit{s.admit("a"), s.admit("b"), s.admit("c")}
			all[closed].Close(gate.Outcome{})
			s.wantAfter(0, 0, id)
			s.wantAfter(sweepDelay, 2, slices.Concat([]string{id}, ids[:closed], ids[closed+1:])...)
		})
	}
}

// Permit b is closed after the sweep has already taken both permits from its list.
func TestPermitClosedDuringSweepIsNotWatched(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, resume := newSweepFixture(t), make(chan struct{})
		s.appending.Store(new(func(request string) {
			if request == "a" {
				<-resume
			}
		}))

		s.admit("a")
		b := s.admit("b")
		s.wantAfter(sweepDelay, 0)

		b.Close(gate.Outcome{})
		close(resume)
		s.wantAfter(0, 1, "b", "a")

		s.revoke("b")
		if ctx := b.Context(); !errors.Is(ctx.Err(), context.Canceled) || b.Err() != nil || b.interrupts.Load() > 0 {
			t.Errorf("closed permit: context error %v, access error %v, %d interrupts; want Canceled, nil and 0",
				ctx.Err(), b.Err(), b.interrupts.Load())
		}
	})
}

func TestRevocationEndsPermitBeforeDuringAndAfterSweep(t *testing.T) {
	t.Parallel()
	for name, story := range map[string]func(s *sweepFixture, p *openPermit){
		"before the sweep": func(s *sweepFixture, _ *openPermit) {
			s.revoke("a")
			s.wantAfter(sweepDelay, 0, "a")
		},
		"during the sweep": func(s *sweepFixture, _ *openPermit) {
			resume := make(chan struct{})
			s.appending.Store(new(func(string) { <-resume }))
			s.wantAfter(sweepDelay, 0)
			s.revoke("a")
			close(resume)
		},
		"after the sweep": func(s *sweepFixture, _ *openPermit) {
			s.wantAfter(sweepDelay, 1, "a")
			s.revoke("a")
		},
		"before somebody waits for the end": func(s *sweepFixture, p *openPermit) {
			s.revoke("a")
			p.Context().Done()
		},
		"while somebody waits for the end": func(s *sweepFixture, p *openPermit) {
			p.Context().Done()
			s.revoke("a")
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				s := newSweepFixture(t)
				p := s.admit("a")

				story(s, p)
				synctest.Wait()
				if !errors.Is(p.Err(), session.ErrRevoked) || p.Context().Err() == nil {
					t.Errorf("permit error = %v, context error = %v; want ErrRevoked and a cancelled context",
						p.Err(), p.Context().Err())
				}

				s.wantAfter(time.Second, 0, "a")
				p.Close(gate.Outcome{})
				s.wantAfter(time.Second, 0, "a")
				if got := p.interrupts.Load(); got != 1 {
					t.Errorf("the protocol was interrupted %d times, want 1", got)
				}
			})
		})
	}
}
