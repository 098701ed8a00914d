package control_test

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/version"
	"github.com/iapmesh/iapmesh/node/control"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// upgradedFixture is a mesh that an older release created, and whose node has since been upgraded.
type upgradedFixture struct {
	*fixture
	resources iapmeshv1.ConfigServiceServer
}

func startCreatedWith(t *testing.T, createdWith string) *upgradedFixture {
	t.Helper()
	w := &upgradedFixture{fixture: newFixtureCreatedWith(t, createdWith)}
	w.configure(func(c *control.Config) { c.Features = nextRelease() })
	w.start().runs(w.firstNode, nextRelease().Names())
	w.Register(w, control.Local{})
	return w
}

func (w *upgradedFixture) RegisterService(_ *grpc.ServiceDesc, server any) {
	if s, ok := server.(iapmeshv1.ConfigServiceServer); ok {
		w.resources = s
	}
}

// wantLostRollback checks that there is exactly one finding about a lost rollback, and that it names the
// release and the object. An empty release means that no such finding is expected.
func wantLostRollback(t *testing.T, all []*iapmeshv1.Finding, release, object string) {
	t.Helper()
	got := slices.DeleteFunc(all, func(f *iapmeshv1.Finding) bool { return f.Code != diag.FindingRollbackEnds })
	if release == "" && len(got) == 0 {
		return
	}

	if len(got) != 1 || !strings.Contains(got[0].Text, "release "+release+",") ||
		!slices.Equal(got[0].Objects, []string{object}) {
		t.Errorf("rollback findings = %v, want one that names release %q and %s", got, release, object)
	}
}

func TestApplyWarnsWhenItPreventsRollback(t *testing.T) {
	t.Parallel()
	const (
		settings = "{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com"
		plain    = settings + "}\n"
	)
	withZone := plain + zones("a")
	type step struct{ file, release, object string }

	for _, tc := range []struct {
		name, createdWith string
		steps             []step
	}{
		{"upgraded", "", []step{{file: plain}, {withZone, version.PreviousRelease, "zone/a"}, {file: withZone}}},
		{"created by this release", version.Current().Version, []step{{file: withZone}}},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			w := startCreatedWith(t, tc.createdWith)
			for _, s := range tc.steps {
				for _, dryRun := range []bool{true, false} {
					req := apply(t, s.file)
					req.DryRun = dryRun
					resp, err := w.resources.Apply(t.Context(), req)
					must.Do(t, err)
					wantLostRollback(t, resp.Findings, s.release, s.object)
				}
			}
		})
	}
}
