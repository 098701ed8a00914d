package meshpages

import (
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const someNode = "n-abcdefghijklmnop"

func requestWithOneNode() *web.Request {
	nodes := map[string]*keyring.Node{someNode: {ID: someNode, Name: "px-1"}}
	return webtest.NewRequest("/", nodes, nil)
}

func TestHumanizeKeepsNodeIDsInFilePaths(t *testing.T) {
	t.Parallel()
	got := requestWithOneNode().Humanize(someNode + " has lost audit/" + someNode + "/1.pack")
	if want := "px-1 has lost audit/" + someNode + "/1.pack"; got != want {
		t.Errorf("Humanize = %q, want %q", got, want)
	}
}

func TestProblemTitleReflectsAllAffectedRoutes(t *testing.T) {
	t.Parallel()
	for routes, want := range map[string]string{"a": "The route a cannot", "a b": "Several routes cannot"} {
		got := overviewProblem(requestWithOneNode(), health.RouteWarning(strings.Fields(routes), "no proxy")).Title
		if !strings.HasPrefix(got, want) {
			t.Errorf("problem title = %q, want the prefix %q", got, want)
		}
	}
}

func TestPagesShowOnlyWarningsThatAffectTheirObject(t *testing.T) {
	t.Parallel()
	const route, upstream = iapmeshv1.WarningKind_WARNING_KIND_ROUTE, iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM
	shared := health.RouteWarning([]string{"a", "b", "c", "d", "e"}, "no secret")
	cutShort := &iapmeshv1.Warning{Kind: route, Code: diag.WarnRouteSecret, Subject: "a",
		Objects: []string{"route/a", "route/b"}, Incomplete: true}
	failing := &iapmeshv1.Warning{Kind: upstream, Code: diag.WarnUpstreamDown, Subject: "a", Objects: []string{"route/a", "route/b", "node/n"}}
	shared.Code, shared.Text = diag.WarnRouteSecret, "reworded"
	region := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN, Subject: "a"}
	merged := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_DISK, Code: "disk",
		Subject: health.SubjectManyNodes, Count: 30, Objects: []string{"node/n"}, Incomplete: true}

	for name, c := range map[string]struct {
		warning    *iapmeshv1.Warning
		kind       diag.Kind
		name, want string
	}{
		"last route":          {shared, diag.Route, "e", "Several routes cannot be served"},
		"unaffected route":    {shared, diag.Route, "z", ""},
		"listed route":        {cutShort, diag.Route, "b", "Several routes cannot be served"},
		"omitted route":       {cutShort, diag.Route, "e", "Another problem may affect this route"},
		"unrelated kind":      {cutShort, diag.Key, "k", ""},
		"shared upstream":     {failing, diag.Route, "b", "The application b is failing"},
		"reporting node":      {failing, diag.Node, "n", ""},
		"region of that name": {region, diag.Route, "a", ""},
		"merged node":         {merged, diag.Node, "n", "30 nodes have the same problem"},
		"omitted node":        {merged, diag.Node, "m", "Another problem may affect this node"},
	} {
		r := webtest.NewRequest("/", nil, &iapmeshv1.Status{Warnings: []*iapmeshv1.Warning{c.warning}})

		got := ""
		for _, p := range statusview.Problems(r, c.kind, c.name) {
			got += p.Title
		}
		if got != c.want {
			t.Errorf("%s: problem titles = %q, want %q", name, got, c.want)
		}
	}
}
