package control_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/diag/wording"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// wantWarning checks that there is exactly one warning of a kind and that it contains want. An empty want
// means that no such warning is expected.
func (w *fixture) wantWarning(when string, kind iapmeshv1.WarningKind, want string) {
	w.t.Helper()
	got := slices.DeleteFunc(w.Warnings(w.t.Context(), w.view()),
		func(a *iapmeshv1.Warning) bool { return a.Kind != kind })
	if len(got) != min(len(want), 1) || want != "" && !strings.Contains(got[0].Text, want) {
		w.t.Errorf("%s: warnings = %v, want %q", when, got, want)
	}
}

func TestRouteWarnsWhileUpstreamRegionHasNoHealthyProxy(t *testing.T) {
	t.Parallel()
	const route = iapmeshv1.WarningKind_WARNING_KIND_ROUTE
	w := startRegions(t)
	key := w.issue(private)
	w.proxyIn("eu-west", "front")
	w.wantWarning("without routes", route, "")

	w.applies(strings.NewReplacer(`:1"}]`, `:1", region: plant}]`, "authenticated", "anyone").Replace(restoredYAML))
	w.allNodesReport()
	w.wantWarning("before the join", route, "route echo cannot be served: no proxy can reach the upstreams in "+
		"region plant: none has joined")

	plant := w.inPlant(key, "plant-1")
	w.wantWarning("before its first report", route, "")
	w.pass(keyring.LiveWithin+1, plant)
	w.wantWarning("while it is silent", route, "plant-1 is down or unreachable")
	w.allNodesReport()
	w.wantWarning("when it reports", route, "")

	w.Reports.Set(plant.id(), &iapmeshv1.NodeReport{Problem: "a newer format", Features: feature.All().Names()})
	w.wantWarning("while it answers 503", route, "plant-1 cannot use the state")
	w.revokeNode(plant)
	w.wantWarning("after its revocation", route, "plant-1 is revoked")
}

func TestMissingClientSecretRaisesRouteWarning(t *testing.T) {
	t.Parallel()
	const route = iapmeshv1.WarningKind_WARNING_KIND_ROUTE
	w := startRegions(t)
	w.proxyIn("eu-west", "front")
	w.applies(restoredYAML + "identity_providers: [corp]\n---\n{kind: IdentityProvider, name: corp, oidc: " +
		"{issuer: 'https://127.0.0.1:1', client_id: mesh, client_secret: {secret: corp}}}")
	w.wantWarning("without it", route, "nobody can sign in to route echo with corp: its client secret corp is not set")
	must.Do(t, w.setSecret("corp", []byte("value")))
	w.wantWarning("with it", route, "")
}

func TestLosingOnlyAggregatorWarnsImmediately(t *testing.T) {
	t.Parallel()
	const audit, role = iapmeshv1.WarningKind_WARNING_KIND_AUDIT, iapmeshv1.Role_ROLE_AGGREGATOR
	w := start(t)
	w.wantWarning("while it is set up", audit, "")

	key := w.issue(func(r *iapmeshv1.IssueKeyRequest) { r.Grants = []iapmeshv1.Role{role} })
	w.revokeNode(w.joined(key, "first", "eu-west", role))
	w.wantWarning("when the only one is gone", audit, "the mesh has no aggregator")
	w.joined(key, "second", "eu-west", role)
	w.wantWarning("with a new one", audit, "")
}

func TestUpstreamWarningNamesRegionWithoutProxyOrAffectedRoutes(t *testing.T) {
	t.Parallel()
	const upstream = iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM
	w := startRegions(t)
	near, far := w.proxyIn("eu-west", "near"), w.proxyIn("us-east", "far")
	routes := strings.Replace(restoredYAML, `:1"}]`,
		`:1", region: us-east}, {url: "unix:/a", region: us-eest}]`, 1) +
		"---\n{kind: Route, name: wiki, hosts: [wiki.example.com], upstreams: [{url: 'unix:/b', region: us-east}]}"
	w.applies(routes)
	fails := func(url string) {
		w.Reports.Set(near.id(), &iapmeshv1.NodeReport{
			FailingUpstreams: []*iapmeshv1.FailingUpstream{{Route: "echo", Upstream: url, Error: "timeout"}}})
	}
	w.allNodesReport()

	w.wantWarning("a misspelt region", upstream, "no proxy in region us-eest serves route echo")

	w.applies(strings.Replace(routes, "us-eest", "eu-west", 1))
	w.allNodesReport()
	fails("node://far")
	w.wantWarning("a proxy that runs", upstream, "timeout. This proxy serves routes echo, wiki")

	w.pass(keyring.LiveWithin+1, far)
	fails("node://far")
	w.wantWarning("a proxy that is down", upstream, "")
}

func TestUpstreamWarningDistinguishesTimeoutFromFailedHTTPCheck(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	near := w.proxyIn("eu-west", "near")
	w.applies(restoredYAML)
	w.allNodesReport()

	for _, c := range []struct{ code, failure, want string }{
		{diag.WarnUpstreamDown, "timeout", "does not answer near (1 node in total): timeout"},
		{diag.WarnUpstreamMisconfigured, wording.Misconfigured + "a loop",
			"fails the HTTP check from near (1 node in total): a loop"},
		{diag.WarnUpstreamLogin, wording.LoginFailure + "refused", ""},
	} {
		w.Reports.Set(near.id(), &iapmeshv1.NodeReport{FailingUpstreams: []*iapmeshv1.FailingUpstream{
			{Route: "echo", Upstream: "unix:/a", Code: c.code, Error: c.failure}}})
		w.wantWarning(c.failure, iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM, c.want)
	}
}
