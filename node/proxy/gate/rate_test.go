package gate_test

import (
	"errors"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

func TestAddressFloodDoesNotResetRatesOrCrowdOutUsers(t *testing.T) {
	t.Parallel()
	docs, err := resource.Parse("mesh.yaml", []byte(`
{kind: Settings, name: mesh, issuer: "https://auth.example.com", sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: "https://okta.example.com", client_id: a}}
---
{kind: Route, name: a, hosts: [a.example.com], answer: {status: 200}, identity_providers: [okta],
 allow: [{anyone: true}], rate: 1/h}`))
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
			View: func() *state.View { return view }, Spool: sizedLog{}, Now: time.Now, Region: "eu",
			Age: func() (time.Duration, bool) { return 0, true }, Live: session.NewLive(session.LiveConfig{}),
			Decided: prometheus.ObserverFunc(func(float64) {}),
		})

		admit := func(address int, user string) error {
			source := netip.AddrFrom4([4]byte{10, byte(address >> 16), byte(address >> 8), byte(address)})
			caller := gate.Caller{Source: source}
			if user != "" {
				caller.Session = &session.Session{Identity: identity.Identity{Subject: "okta/" + user}}
			}
			p, err := g.Admit(t.Context(), &gate.Request{Host: "a.example.com", Method: "GET", View: view,
				Path: target.Path{Clean: "/"}, Route: config.Route("a"), Protocol: noRules{}, Caller: caller})
			if err == nil {
				p.Close(gate.Outcome{})
			}
			return err
		}

		const room = 100_000
		for address := range room + 1 { // the last address uses the counter that all further addresses share
			if err := admit(address, ""); err != nil {
				t.Fatalf("first request from address %d failed: %v", address, err)
			}
		}

		for _, address := range []int{0, room + 1} {
			err := admit(address, "")
			if over, ok := errors.AsType[*gate.RateError](err); !ok || over.RetryAfter != time.Hour {
				t.Errorf("request from address %d: got error %v, want a RateError with RetryAfter 1h", address, err)
			}
		}

		for _, user := range []string{"ana", "bob"} {
			if err := admit(0, user); err != nil {
				t.Errorf("first request of user %s failed: %v", user, err)
			}
		}
	})
}
