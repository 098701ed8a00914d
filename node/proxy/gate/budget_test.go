package gate_test

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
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

// sizedLog is a fake spool that reports a capacity of 80 MiB and stores nothing.
type sizedLog struct{}

func (sizedLog) MaxBytes() int64        { return 80 << 20 }
func (sizedLog) Fullness() float64      { return 0 }
func (sizedLog) AdmitsAnonymous() error { return nil }
func (sizedLog) Healthy() error         { return nil }
func (sizedLog) Gap(string, string)     {}

func (sizedLog) Append(r *audit.Record) (spool.Ticket, error) {
	return spool.Ticket{}, errors.New(r.Reason)
}

func TestRecordingByteBudgetIsSharedPerUser(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("mesh.yaml", []byte(`{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: a}}
---
{kind: Route, name: a, hosts: [a.example.com], upstreams: [{url: "http://127.0.0.1:1"}], identity_providers: [okta], allow: [{anyone: true}]}`))
	if err != nil {
		t.Fatal(err)
	}

	config, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}
	view := &state.View{Config: config, Keyring: keyring.NewSnapshot(revision.Revision{}, keyring.Contents{})}

	synctest.Test(t, func(t *testing.T) {
		g := gate.New(gate.Config{
			View: func() *state.View { return view }, Spool: sizedLog{}, Live: session.NewLive(session.LiveConfig{}),
			Age: func() (time.Duration, bool) { return 0, true }, Decided: prometheus.ObserverFunc(func(float64) {}),
			Now: time.Now, Region: "eu",
		})

		var waits []time.Duration
		spends := func(user string, mebibytes int) { // each call uses a new request
			caller := gate.Caller{Source: netip.MustParseAddr("192.0.2.1")}
			if user != "" {
				caller.Session = &session.Session{Identity: identity.Identity{Subject: "okta/" + user}}
			}
			p, err := g.Admit(t.Context(), &gate.Request{Host: "a.example.com", Method: "GET", View: view,
				Path: target.Path{Clean: "/"}, Route: config.Route("a"), Protocol: noRules{}, Caller: caller})
			if err != nil {
				t.Fatal(err)
			}
			defer p.Close(gate.Outcome{})
			waits = append(waits, p.Spend(mebibytes<<20))
		}

		spends("ana", 10)
		spends("ana", 3)
		spends("bob", 10)
		spends("", 12)
		spends("ana", -3)
		spends("ana", 200)
		time.Sleep(2 * time.Minute)
		spends("ana", 1)
		time.Sleep(time.Hour)
		spends("ana", 11)

		if got, want := fmt.Sprint(waits), "[0s 3s 0s 2s 0s 3m20s 1m21s 1s]"; got != want {
			t.Errorf("waits returned by Spend = %s, want %s", got, want)
		}
	})
}

func TestRecordWaitsForSyncAfter1024Events(t *testing.T) {
	t.Parallel()
	p, log := admitEvents(t, "", true, time.Millisecond) // the spool is not started, so nothing is synced
	err := p.Record(slices.Repeat([]gate.Event{outputEvent(strings.Repeat("a", 100))}, 1500)...)
	if err == nil || len(log.records) != 1+1024 {
		t.Errorf("%d records were appended without a sync (error %v), want the decision plus 1024 events, and an error",
			len(log.records), err)
	}
}
