package migrate_test

import (
	"context"
	"fmt"
	"slices"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// checkFeaturesOf06 checks that the state that release 0.6 added keeps its meaning.
func (s *sample) checkFeaturesOf06(v *state.View) {
	s.t.Helper()
	used := []string{"app-headers", "zone-editors", "admin-only-tokens", "console-emails",
		"console-port", "dex-preset", "mfa-acr"}
	if lost := feature.Missing(used, v.FeaturesInUse()); len(lost) > 0 {
		s.t.Errorf("features missing from the migrated mesh = %s, want none", feature.Text(lost))
	}

	s.checkFieldsOf06(v.Config)
	if v.Revision.Epoch == firstEpoch { // a restore and a recovery end sessions
		s.checkFilteredGroups(v)
	}
}

func (s *sample) checkFieldsOf06(c *resource.Configuration) {
	t := s.t
	t.Helper()
	want := &resource.ZoneEditors{Groups: []string{"service/team-ci"}, Hosts: []string{"*.team.sample.test"},
		Upstreams:         []resource.ZoneUpstreams{{Region: "eu", To: []string{"127.0.4.0/24"}}},
		IdentityProviders: []string{"idp"}, MaxRoutes: 5}
	if diff := cmp.Diff(want, c.DelegatedZones["team"]); diff != "" {
		t.Errorf("the zone's editors differ (-want +got):\n%s", diff)
	}

	if dex := c.Providers["dex"]; dex.Preset != resource.Dex || !slices.Equal(dex.MFAACR, []string{"gold"}) {
		t.Errorf("provider dex = %+v, want the dex preset and mfa_acr [gold]", dex)
	}
	if !c.Services["team-ci"].HasOnlyAdminTokens() {
		t.Error("the token rule of team-ci lacks admin_only, want it kept")
	}
	if s.format == 6 && len(c.Route("team.web").ResponseHeaders) != 1 {
		t.Error("the editor's route lacks its Cache-Control header, want it kept")
	}
}

// checkFilteredGroups checks the session of a user with many groups. The session holds hashes of the groups
// that were looked up, so those groups would count as unknown if the encoding changed.
func (s *sample) checkFilteredGroups(v *state.View) {
	s.t.Helper()
	olga, err := session.NewVerifier(session.Config{Now: s.now}).Identify(v, s.Cookies["olga"])
	check(s.t, err)

	who, want := olga.Identity, v.Config.Policy.GroupsAmong("idp", true, false, false)
	if !slices.Equal(who.Groups, []string{"idp/eng"}) || who.GroupsAmong != want {
		s.t.Errorf("olga has the groups %q among %q, want idp/eng among %q", who.Groups, who.GroupsAmong, want)
	}
}

// checkEditorSession checks that an editor's short-lived profile still works, but only in the editor's zone,
// and that the leader remembers which routes the editor has applied.
func (m *mesh) checkEditorSession(control []string) {
	m.t.Helper()
	ask := func(what string, f func(context.Context, iapmeshv1.ConfigServiceClient) error) {
		m.t.Helper()
		m.askAs(m.profileIn("team.json"), what,
			func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) error {
				return f(ctx, iapmeshv1.NewConfigServiceClient(conn))
			}, control...)
	}

	var routes *iapmeshv1.GetResourcesResponse
	ask("read the editor's route", func(ctx context.Context, config iapmeshv1.ConfigServiceClient) (err error) {
		routes, err = config.GetResources(ctx,
			&iapmeshv1.GetResourcesRequest{Kind: "Route", Name: "team.web", WithWriters: true})
		return err
	})
	applied := routes.GetWriters().GetAppliedByCaller()
	if !slices.Equal(applied, []string{"Route/team.docs", "Route/team.web"}) {
		m.t.Errorf("routes applied by the editor = %q, want Route/team.docs and Route/team.web", applied)
	}

	web := routes.Resources[0]
	web.Spec = append([]byte(`{"title":"Web",`), web.Spec[1:]...)
	ask("edit that route", func(ctx context.Context, config iapmeshv1.ConfigServiceClient) error {
		_, err := config.Apply(ctx, &iapmeshv1.ApplyRequest{DryRun: true, Resources: routes.Resources})
		return err
	})

	ask("delete a route outside the zone", func(ctx context.Context, config iapmeshv1.ConfigServiceClient) error {
		_, err := config.Apply(ctx, &iapmeshv1.ApplyRequest{DryRun: true, Delete: []string{"Route/archive"}})
		if !fault.Is(fault.FromStatus(err), fault.Denied) {
			return fmt.Errorf("want a denial, got: %w", err)
		}
		return nil
	})
}
