package access_test

import (
	"context"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/node/access"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const interdependentRoutes = `
{kind: Settings, name: mesh, issuer: 'https://mesh.example.com', sign_in_host: auth.example.com,
  sign_in_together: [[wiki.example.com, chat.example.com]]}
---
{kind: IdentityProvider, name: gitlab, oidc: {issuer: 'https://gitlab.com', client_id: a}}
---
{kind: Zone, name: prod}
---
kind: Policy
name: rules
cedar: |
  @id("no-delete") forbid (principal, action == Action::"DELETE", resource == Route::"chat");
  @id("oncall") permit (principal in Group::"gitlab/oncall", action, resource in Zone::"prod")
    when { resource.regions.contains(Region::"ap-south") };
---
{kind: Route, name: wiki, hosts: [wiki.example.com], identity_providers: [gitlab], allow: [{authenticated: true}],
  upstreams: [{url: 'http://127.0.0.1:1'}]}
---
{kind: Route, name: chat, hosts: [chat.example.com], identity_providers: [gitlab], allow: [{groups: [gitlab/eng]}], zone: prod,
  upstreams: [{url: 'http://127.0.0.1:2', region: ap-south}]}
`

// filteringLeader is a leader that knows only its resources.
type filteringLeader struct {
	grpc.ClientConnInterface
	resources  []*iapmeshv1.Resource
	release08  bool // takes a list of kinds for one unknown kind
	sentRoutes int
}

func (l *filteringLeader) get(kind, name string) *iapmeshv1.GetResourcesResponse {
	kinds := strings.Split(kind, ",")
	if l.release08 {
		kinds = []string{kind}
	}

	resp := &iapmeshv1.GetResourcesResponse{Manifest: new(iapmeshv1.Manifest), ManifestDigest: []byte{byte(len(l.resources))}}
	for _, r := range l.resources {
		resp.Manifest.Entries = append(resp.Manifest.Entries, &iapmeshv1.ManifestEntry{Kind: r.Kind, Name: r.Name})
		if (kind == "" || slices.Contains(kinds, r.Kind)) && (name == "" || name == r.Name) {
			resp.Resources = append(resp.Resources, r)
			if r.Kind == "Route" {
				l.sentRoutes++
			}
		}
	}
	return resp
}

func (l *filteringLeader) Invoke(_ context.Context, _ string, req, resp any, _ ...grpc.CallOption) error {
	if req, ok := req.(*iapmeshv1.GetResourcesRequest); ok {
		proto.Merge(resp.(proto.Message), l.get(req.Kind, req.Name))
	}
	return nil
}

func TestSummaryOfOneRouteEqualsItsSummaryInTheList(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		change     func(*filteringLeader) // after the route was fetched
		wantRoutes int                    // that the leader sends afterwards
	}{
		"no other route is fetched": {func(*filteringLeader) {}, 0},
		"the leader runs 0.8":       {func(l *filteringLeader) { l.release08 = true }, 2},
		"the configuration changes": {func(l *filteringLeader) {
			l.resources = append(l.resources, parse(t, `{kind: Zone, name: new}`)...)
		}, 2},
		"a resource is too new": {func(l *filteringLeader) { l.resources[2].Spec = []byte(`{"kind":"Zone","name":"prod","new":1}`) }, 2},
	} {
		for _, route := range []string{"chat", "wiki"} {
			leader := &filteringLeader{resources: parse(t, interdependentRoutes)}
			mesh, selected := &access.Mesh{API: leader}, leader.get("Route", route)
			tc.change(leader)
			leader.sentRoutes = 0
			isOther := func(r access.Route) bool { return r.Name != route }

			got := slices.DeleteFunc(must.Get(mesh.RoutesIn(t.Context(), selected)), isOther)
			if leader.sentRoutes != tc.wantRoutes {
				t.Errorf("%s: the leader sent %d routes for %s, want %d", name, leader.sentRoutes, route, tc.wantRoutes)
			}
			want := slices.DeleteFunc(must.Get(mesh.Routes(t.Context())), isOther)
			if diff := cmp.Diff(want, got); diff != "" || len(got) != 1 {
				t.Errorf("%s: %d summaries of %s (-list +one):\n%s", name, len(got), route, diff)
			}
		}
	}
}
