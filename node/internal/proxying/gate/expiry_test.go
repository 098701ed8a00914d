package gate_test

import (
	"context"
	"fmt"
	"net/netip"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/target"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/proxying/gate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/session"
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
