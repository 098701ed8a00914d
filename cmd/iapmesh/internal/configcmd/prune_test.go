package configcmd

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli/clitest"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

func TestPruneChangesNothingAfterDeclineOrConcurrentEdit(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.Start(t, "eu-west")
	const (
		keptRoute = "---\nkind: Route\nname: kept\nhosts: [kept.localhost]\nanswer: {status: 200}\n"
		oldPermit = "---\nkind: Policy\nname: old-rule\ncedar: '@id(\"old\") permit (principal, action, " +
			"resource == Route::\"kept\");'\n"
		teamZone  = "---\n{kind: Zone, name: shop, editors: {groups: [], hosts: [shop.localhost]}}\n"
		teamRoute = "---\nkind: Route\nname: shop.web\nzone: shop\nhosts: [shop.localhost]\nanswer: {status: 200}\n"
	)
	mesh.Apply(keptRoute + oldPermit + teamRoute + "---\n{kind: Zone, name: shop}\n")

	admin := clitest.NewContext(t, mesh.Profile(), "")
	stored := func(kind, name string) string {
		resp, err := cli.Unary(t.Context(), admin, iapmeshv1.ConfigServiceClient.GetResources, &iapmeshv1.GetResourcesRequest{})
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range resp.Resources {
			if r.Kind == kind && r.Name == name {
				return string(r.Spec)
			}
		}
		return ""
	}

	prune := func(answer, meanwhile string) error {
		c := clitest.NewContext(t, mesh.Profile(), mesh.Configuration()+"\n"+keptRoute+"title: New\n"+teamZone)
		_, err := runApply(t.Context(), c, &applyRun{files: []string{"-"}, prune: true, req: &iapmeshv1.ApplyRequest{}},
			func(string, bool) (string, error) {
				if meanwhile != "" {
					mesh.Apply(meanwhile)
				}
				return answer, nil
			})
		if err != nil && strings.Contains(c.Remedy(nil, err), "bug") {
			t.Errorf("answer %q: the remedy for error %v calls it a bug, want an ordinary failure", answer, err)
		}
		return err
	}

	for _, c := range []struct{ answer, meanwhile, want string }{
		{"", "", "nothing was changed"},
		{"no", "", "nothing was changed"},
		{"yes", strings.Replace(oldPermit, "permit", "forbid", 1), "Policy/old-rule: somebody changed it"},
		{"yes", keptRoute + "title: Theirs\n", "Route/kept: somebody changed it"},
	} {
		if err := prune(c.answer, c.meanwhile); err == nil || !strings.Contains(err.Error(), c.want) {
			t.Errorf("prune %+v: got error %v, want one containing %q", c, err, c.want)
		}
		if stored("Policy", "old-rule") == "" {
			t.Errorf("prune %+v: Policy/old-rule was deleted, want it kept", c)
		}
	}

	// The files delegate the zone to a team, so the team's route is not pruned, and a concurrent edit of that
	// route is not a conflict.
	if err := prune("yes", teamRoute+"title: Theirs\n"); err != nil || stored("Route", "shop.web") == "" {
		t.Fatalf("prune during an edit of the team's route: got error %v, want success and the route kept", err)
	}
	if policy, route := stored("Policy", "old-rule"), stored("Route", "kept"); policy != "" || !strings.Contains(route, `"New"`) {
		t.Errorf("after a confirmed prune: policy = %q, route = %s; want the policy deleted and the route titled New",
			policy, route)
	}

	// The dry run's warning about the public route is printed between the check for reverts and the apply.
	c := clitest.NewContext(t, mesh.Profile(), keptRoute+"allow: [{anyone: true}]\n")
	c.Stderr = onWarning(func() { mesh.Apply(keptRoute + "title: Theirs\n") })
	_, err := runApply(t.Context(), c,
		&applyRun{files: []string{"-"}, reverts: revertCheck{refuse: true}, req: &iapmeshv1.ApplyRequest{}}, nil)
	if fault.CodeOf(err) != diag.ErrorResourceChanged {
		t.Errorf("--refuse-reverts with a change after the check: got %v, want a conflict", err)
	}
}

// onWarning is a standard error stream that calls a function for each warning.
type onWarning func()

func (f onWarning) Write(p []byte) (int, error) {
	if strings.HasPrefix(string(p), "warning:") {
		f()
	}
	return len(p), nil
}
