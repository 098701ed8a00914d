package gate_test

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/target"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const expiryYAML = `{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com}
---
{kind: IdentityProvider, name: okta, oidc: {issuer: 'https://okta.example.com', client_id: iapmesh}}
---
{kind: TemporaryGroup, name: root, requesters: [okta/staff], approvers: [okta/leads], max: 4h}
---
{kind: TemporaryGroup, name: other, requesters: [okta/staff], approvers: [okta/leads], max: 4h}
---
{kind: Route, name: a, hosts: [a.example.com], upstreams: [{url: 'tcp://127.0.0.1:22'}], identity_providers: [okta],
 allow: [{groups: [%s]}]}`

func TestWarnsFiveMinutesBeforeTemporaryAccessExpires(t *testing.T) {
	t.Parallel()
	const minute = time.Minute
	for name, tc := range map[string]struct {
		allowed     string
		root, other time.Duration // when the memberships of the two groups end
		extendAt    time.Duration // when the root membership is extended to 20 minutes; zero for never
		want        []string
	}{
		"five minutes before":    {"temporary/root", 10 * minute, 0, 0, []string{"5m0s: root in 5m0s"}},
		"short":                  {"temporary/root", 2 * minute, 0, 0, []string{"0s: root in 2m0s"}},
		"it survives":            {"temporary/root, okta/staff", 10 * minute, 0, 0, nil},
		"another group ends":     {"temporary/root", 10 * minute, 6 * minute, 0, []string{"5m0s: root in 5m0s"}},
		"another group outlasts": {"temporary/root, temporary/other", 6 * minute, 8 * minute, 0, []string{"3m0s: other in 5m0s"}},
		"extended before":        {"temporary/root", 10 * minute, 0, minute, []string{"15m0s: root in 5m0s"}},
		"extended after": {"temporary/root", 10 * minute, 0, 7 * minute,
			[]string{"5m0s: root in 5m0s", "15m0s: root in 5m0s"}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			docs, err := resource.Parse("mesh.yaml", fmt.Appendf(nil, expiryYAML, tc.allowed))
			if err != nil {
				t.Fatal(err)
			}
			config, err := resource.Compile(docs, nil)
			if err != nil {
				t.Fatal(err)
			}

			synctest.Test(t, func(t *testing.T) {
				s, began := newSweepFixture(t), time.Now()
				var requests []store.Entry
				approve := func(group string, lasts time.Duration) {
					requests = append(requests, state.PutAccessRequest(&iapmeshv1.AccessRequest{
						Id: group + lasts.String(), Group: group, Requester: &iapmeshv1.AccessPerson{Subject: "okta/ana"},
						EndsAt: state.Stamp(began.Add(lasts)), Epoch: 1,
						State: iapmeshv1.AccessRequestState_ACCESS_REQUEST_STATE_APPROVED}))
					last := s.view.Load()
					next, _ := state.Build(requests, last.Revision) // Build returns an error because the other records are missing
					next.Config, next.Keyring = config, keyring.NewSnapshot(last.Revision, keyring.Contents{
						Nodes: map[string]*keyring.Node{"n": {ID: "n", State: keyring.NodeActive,
							Roles: []keyring.Role{keyring.RoleProxy}}}})
					s.view.Store(next)
				}

				approve("root", tc.root)
				approve("other", tc.other)
				view := s.view.Load()
				s.live.Recheck(view) // later views are not rechecked, so nothing ends the permit

				p, err := s.gate.Admit(t.Context(), &gate.Request{
					Host: "a.example.com", Method: gate.MethodConnect, Path: target.Path{Clean: resource.TunnelPrefix + "22"},
					View: view, Route: config.Route("a"), Forwarded: true, Stream: true, Protocol: &openPermit{},
					Caller: gate.Caller{Source: netip.MustParseAddr("192.0.2.1"), Session: &session.Session{
						Identity: identity.Identity{Subject: "okta/ana", Groups: []string{"okta/staff"}}}}})
				if err != nil {
					t.Fatal(err)
				}
				defer p.Close(gate.Outcome{})

				if tc.extendAt > 0 {
					time.AfterFunc(tc.extendAt, func() { approve("root", 20*minute) })
				}
				ctx, cancel := context.WithTimeout(t.Context(), 16*minute)
				defer cancel()

				var got []string
				p.WarnOfExpiry(ctx, func(e gate.Expiry) {
					got = append(got, fmt.Sprintf("%s: %s in %s", time.Since(began), e.Group, e.Left))
				})
				if !slices.Equal(got, tc.want) || p.Err() != nil {
					t.Errorf("expiry warnings = %q, want %q; permit error = %v, want nil", got, tc.want, p.Err())
				}
			})
		})
	}
}

// renewer is a protocol whose sessions are renewed by a function. If the function is nil, the client has no
// renewal secret.
type renewer struct {
	noRules
	renew func(have session.Session) (*session.Session, error)
}

func (r renewer) CanRenew(*session.Session) bool { return r.renew != nil }

func (r renewer) Renew(_ context.Context, have *session.Session) (*session.Session, error) {
	if r.renew == nil {
		return nil, gate.ErrAnonymous
	}
	return r.renew(*have)
}

func TestWarnsFiveMinutesBeforeSessionEnds(t *testing.T) {
	t.Parallel()
	const minute, hour = time.Minute, time.Hour
	began := time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC) // the start of a synctest bubble
	errDown := fault.New(fault.Unavailable, "no leader")

	type renewal = func(session.Session) (*session.Session, error)
	// upTo renews tokens for the same lifetime, but not beyond limit. It returns err with the new session.
	upTo := func(life, limit time.Duration, err error) renewal {
		return func(s session.Session) (*session.Session, error) {
			if time.Since(began) >= limit {
				return nil, session.ErrExpired
			}
			s.IssuedAt, s.Expires = time.Now(), began.Add(min(time.Since(began)+life, limit))
			return &s, err
		}
	}
	fails := func(err error) renewal {
		return func(session.Session) (*session.Session, error) { return nil, err }
	}
	downUntil := func(back, life time.Duration) renewal {
		return func(s session.Session) (*session.Session, error) {
			if time.Since(began) < back {
				return nil, errDown
			}
			return upTo(life, 12*hour, nil)(s)
		}
	}
	warning := func(at time.Duration, cause gate.ExpiryCause, left time.Duration) string {
		return fmt.Sprintf("%s: cause %d in %s", at, cause, left)
	}

	for name, tc := range map[string]struct {
		token, age, device time.Duration // the first token's lifetime, the sign-in's age, and the device's expiry
		rule               string
		renew              renewal
		want               string
	}{
		"renewed":               {token: hour, renew: upTo(hour, 12*hour, nil)},
		"short tokens renewed":  {token: 2 * minute, renew: upTo(2*minute, 12*hour, nil)},
		"a brief outage":        {token: 4 * minute, renew: downUntil(3*minute, 4*minute)},
		"maximum":               {token: hour, age: 10*hour + 30*minute, renew: upTo(hour, 90*minute, nil), want: warning(85*minute, gate.SignInEnds, 5*minute)},
		"maximum, short tokens": {token: 2 * minute, age: 11 * hour, renew: upTo(2*minute, hour, nil), want: warning(55*minute, gate.SignInEnds, 5*minute)},
		"opened near the end":   {token: 3 * minute, age: 12*hour - 3*minute, renew: upTo(hour, 3*minute, nil), want: warning(0, gate.SignInEnds, 3*minute)},
		"the device expires":    {token: hour, device: 70 * minute, renew: upTo(hour, 70*minute, nil), want: warning(65*minute, gate.SignInEnds, 5*minute)},
		"renewal refused":       {token: hour, renew: fails(session.ErrExpired), want: warning(55*minute, gate.SignInEnds, 5*minute)},
		"only a browser renews": {token: hour, renew: upTo(hour, 80*minute, session.ErrExpired), want: warning(75*minute, gate.SignInEnds, 5*minute)},
		"a long outage":         {token: hour, renew: fails(errDown), want: warning(55*minute, gate.RenewalFails, 5*minute)},
		"a token alone":         {token: 8 * minute, want: warning(3*minute, gate.TokenEnds, 5*minute)},
		"a short token alone":   {token: 4 * minute, want: warning(0, gate.TokenEnds, 4*minute)},
		"a rule expires":        {token: hour, rule: ", until: '2000-01-01T00:20:00Z'", renew: upTo(hour, 12*hour, nil), want: warning(15*minute, gate.RuleEnds, 5*minute)},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			yaml := strings.NewReplacer("[%s]", "[okta/staff]"+tc.rule, "name: mesh,", "name: mesh, session: {max: 12h},").Replace(expiryYAML)
			docs, err := resource.Parse("mesh.yaml", []byte(yaml))
			if err != nil {
				t.Fatal(err)
			}
			config, err := resource.Compile(docs, nil)
			if err != nil {
				t.Fatal(err)
			}

			synctest.Test(t, func(t *testing.T) {
				ctx, cancel := context.WithTimeout(t.Context(), 100*minute)
				defer cancel()

				// Live has no view, so it only renews and expires the session.
				s, live := newSweepFixture(t), session.NewLive(session.LiveConfig{})
				s.publish(config, s.view.Load().Revision, nil)
				go live.Run(ctx)
				g := gate.New(gate.Config{Node: "n", Region: "eu", View: s.view.Load, Spool: s, RecordWait: time.Second, Live: live,
					Now: time.Now, Age: func() (time.Duration, bool) { return 0, true },
					Decided: prometheus.ObserverFunc(func(float64) {})})

				who := &session.Session{Identity: identity.Identity{Subject: "okta/ana", Groups: []string{"okta/staff"}},
					SignedInAt: began.Add(-tc.age), IssuedAt: began, Expires: began.Add(tc.token)}
				if tc.device > 0 {
					who.Identity.Device = &identity.Device{Authority: "laptops", ID: "a", CA: "1", Serial: "1", Until: began.Add(tc.device)}
				}
				p, err := g.Admit(ctx, &gate.Request{
					Host: "a.example.com", Method: gate.MethodConnect, Path: target.Path{Clean: resource.TunnelPrefix + "22"},
					View: s.view.Load(), Route: config.Route("a"), Forwarded: true, Stream: true, Protocol: renewer{renew: tc.renew},
					Caller: gate.Caller{Source: netip.MustParseAddr("192.0.2.1"), Session: who}})
				if err != nil {
					t.Fatal(err)
				}
				defer p.Close(gate.Outcome{})

				var got []string
				p.WarnOfExpiry(ctx, func(e gate.Expiry) { got = append(got, warning(time.Since(began), e.Cause, e.Left)) })

				if endedEarly := ctx.Err() == nil; strings.Join(got, "; ") != tc.want || endedEarly != (tc.want != "") {
					t.Errorf("warnings = %q, and access ended after %s; want %q, and an end only after a warning",
						got, time.Since(began), tc.want)
				}
			})
		})
	}
}
