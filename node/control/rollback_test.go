package control_test

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/node/control"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// upgradedFixture is a mesh that an older release created, and whose node has since been upgraded.
type upgradedFixture struct {
	*fixture
	resources iapmeshv1.ConfigServiceServer
	secrets   iapmeshv1.RegionSecretServiceServer
}

func startCreatedWith(t *testing.T, createdWith string) *upgradedFixture {
	t.Helper()
	w := &upgradedFixture{fixture: newFixtureCreatedWith(t, createdWith).start()}
	w.runs(w.firstNode, feature.All().Names())
	w.Register(w, control.Local{})
	return w
}

func (w *upgradedFixture) RegisterService(_ *grpc.ServiceDesc, server any) {
	switch s := server.(type) {
	case iapmeshv1.ConfigServiceServer:
		w.resources = s
	case iapmeshv1.RegionSecretServiceServer:
		w.secrets = s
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

	if len(got) != 1 || !strings.Contains(got[0].Text, "release "+release+" or") ||
		!slices.Equal(got[0].Objects, []string{object}) {
		t.Errorf("rollback findings = %v, want one that names release %q and %s", got, release, object)
	}
}

func TestApplyWarnsWhenItPreventsRollback(t *testing.T) {
	t.Parallel()
	const (
		settings = "{kind: Settings, name: mesh, issuer: 'https://auth.example.com', sign_in_host: auth.example.com"
		plain    = settings + "}\n"
		needs05  = plain + "---\n{kind: Route, name: db, hosts: [db.example.com], allow_paths: [non_utf8], " +
			"upstreams: [{url: 'http://127.0.0.1:1'}]}\n"
		needs06 = plain + "---\n{kind: IdentityProvider, name: corp, mfa_acr: [gold], " +
			"oidc: {issuer: 'https://127.0.0.1:1', client_id: mesh}}\n"
	)
	type step struct{ file, release, object string }
	ends04, ends05 := step{needs05, "0.4", "route/db"}, step{needs06, "0.5", "identityprovider/corp"}

	for _, tc := range []struct {
		name, createdWith string
		steps             []step
	}{
		{"skipped release", "", []step{{file: plain}, ends04, {file: needs05}, ends05}},
		{"already ended", "", []step{ends05, {file: needs05}}},
		{"created by 0.5", "v0.4.1-0.unknown", []step{{file: needs05}, ends05}},
		{"created later", "v0.5.1-0.unknown", []step{{file: needs05}, {file: needs06}}},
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

func TestSetSecretWarnsWhenItPreventsRollback(t *testing.T) {
	t.Parallel()
	w := startCreatedWith(t, "")
	for _, release := range []string{"0.2", ""} {
		resp, err := w.secrets.SetRegionSecret(t.Context(), &iapmeshv1.SetRegionSecretRequest{
			Secret: &iapmeshv1.RegionSecret{Name: "db", Region: "eu-west"}, Value: []byte("x")})
		must.Do(t, err)
		wantLostRollback(t, resp.Findings, release, "secret/db")
	}
}
