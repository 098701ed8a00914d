package control_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// warningsWithCode returns the warnings in the status summary that have the given code.
func (w *fixture) warningsWithCode(code string) []*iapmeshv1.Warning {
	status := must.Get(w.StatusFor(w.t.Context(), &iapmeshv1.GetStatusRequest{Summary: true}))
	return slices.DeleteFunc(status.Warnings, func(a *iapmeshv1.Warning) bool { return a.Code != code })
}

// wantObjects checks that exactly one warning has the given code, and that its objects of the given kind
// are want.
func (w *fixture) wantObjects(code string, kind diag.Kind, want ...string) {
	w.t.Helper()
	got := w.warningsWithCode(code)
	if len(got) != 1 || got[0].Incomplete ||
		!slices.Equal(slices.Sorted(slices.Values(kind.Names(got[0].Objects))), slices.Sorted(slices.Values(want))) {
		w.t.Errorf("warnings with code %s = %v, want one whose %s objects are %v", code, got, kind, want)
	}
}

func TestEveryWarningInTheStatusHasACode(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	var dead []*joiner
	var ids []string
	for i := range health.MaxOfKind + 1 {
		dead = append(dead, w.proxyIn("us-east", fmt.Sprint("px-", i)))
		ids = append(ids, dead[i].id())
	}
	w.pass(keyring.LiveWithin+1, dead...)
	w.wantObjects("node_down", diag.Node, ids...)
	w.wantObjects("region_down", diag.Region, "us-east")

	w.AddWarningSources(rollout.WithoutView(func() (out []*iapmeshv1.Warning) {
		for kind := range iapmeshv1.WarningKind_name {
			out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind(kind)})
		}
		return out
	}))
	if got := w.warningsWithCode(""); len(got) > 0 || len(w.warningsWithCode("webhook")) != 1 {
		t.Errorf("warnings without a code = %v, want none, and one webhook warning from the added source", got)
	}
}

func TestWarningsListExactlyTheAffectedRoutes(t *testing.T) {
	t.Parallel()
	w := startRegions(t)
	near, far := w.proxyIn("eu-west", "near"), w.proxyIn("us-east", "far")
	config, routes, hosts := restoredYAML, []string(nil), []string(nil)
	for i := range 300 {
		routes, hosts = append(routes, fmt.Sprint("app-", i)), append(hosts, fmt.Sprintf("app-%d.example.com", i))
		config += fmt.Sprintf("---\n{kind: Route, name: %s, hosts: [%s], upstreams: [{url: 'unix:/a', region: us-east}]}\n",
			routes[i], hosts[i])
	}
	w.applies(config)
	w.allNodesReport()
	missing := func(secret string, routes ...string) *iapmeshv1.Warning {
		out := health.RouteWarning(routes, "any text")
		out.Code, out.Objects = diag.WarnRouteSecret, append(out.Objects, diag.Secret.Ref(secret), "node/other")
		return out
	}
	report := func(by *joiner, warnings ...*iapmeshv1.Warning) {
		w.Reports.Set(by.id(), &iapmeshv1.NodeReport{Warnings: health.ForReport(warnings)})
	}

	// The leader merges the nodes' lists, and drops the objects that a node may not list.
	report(far, missing("key", "app-0", "unknown"))
	report(near, missing("key", routes...))
	w.wantObjects(diag.WarnRouteSecret, diag.Route, routes...)
	w.wantObjects(diag.WarnRouteSecret, diag.Node, near.id(), far.id())

	report(near, missing("key", "app-0"), missing("other", "app-0", "echo"))
	if got := w.warningsWithCode(diag.WarnRouteSecret); len(got) != 2 {
		t.Errorf("warnings for two missing secrets with the same first route = %v, want two", got)
	}

	forged := missing("key", "echo")
	forged.Code = "restoration"
	report(near, forged)
	w.wantObjects("route", diag.Route, "echo")

	w.Reports.Set(near.id(), &iapmeshv1.NodeReport{
		FailingCertificates: []*iapmeshv1.FailingCertificate{
			{Host: hosts[0], Hosts: hosts, Error: "browsers get a.pem, which is for echo.example.com"}},
		CertificateProblem:  "b.pem: it expired",
		InvalidCertificates: &iapmeshv1.FailingCertificate{Hosts: hosts[:1]},
	})
	w.wantObjects("certificate_missing", diag.Route, routes...)
	w.wantObjects(diag.WarnListenerCertificate, diag.Route, routes[0])

	// The route echo still works through eu-west.
	w.pass(keyring.LiveWithin+1, far)
	w.wantObjects(diag.WarnRouteNoProxy, diag.Route, routes...)
	w.wantObjects("region_down", diag.Route, routes...)
}
