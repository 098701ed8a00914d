package console_test

import (
	"context"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/console"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/console/internal/web/webtest"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
)

func allRoutes() (routes []web.Route) {
	for _, s := range console.Sections(console.Config{}) {
		routes = append(routes, s.Routes...)
	}
	return routes
}

// allPatterns returns the method and path of every page, form and download.
func allPatterns() (patterns []string) {
	for _, s := range console.Sections(console.Config{}) {
		patterns = slices.AppendSeq(patterns, maps.Keys(s.Downloads))
	}
	for _, route := range allRoutes() {
		patterns = append(patterns, "GET "+strings.TrimSuffix(route.Path, "{$}"))
		if route.Post != nil {
			patterns = append(patterns, "POST "+route.Path)
		}
	}
	return patterns
}

// Every page must be reachable by a link, and every link must lead to a page.
func TestNavigationLinksMatchPages(t *testing.T) {
	t.Parallel()
	linked := map[string]bool{"/access/user": true, "/access/change": true, "/sessions/block": true} // reached through forms
	linked["/access/new"], linked["/devices/block"], linked["/add-node"] = true, true, true          // reached through buttons
	// Reached from a user's page and from an audit row.
	linked["/sessions/unblock"], linked["/audit/record"] = true, true
	menu, _ := web.Navigation("", "/")
	for _, entry := range menu {
		_, tabs := web.Navigation(entry.Text, "/")
		for _, page := range tabs {
			linked[page.Link] = true
		}
	}

	for _, a := range allRoutes() {
		path := strings.TrimSuffix(a.Path, "{$}")
		if !linked[path] && !strings.Contains(path, "{") {
			t.Errorf("the navigation lacks %s", path)
		}
		delete(linked, path)
	}

	if len(linked) > 0 {
		t.Errorf("the navigation links to paths that are not pages: %v", linked)
	}
}

func TestEveryRouteRequiresSessionAndRejectsCrossOriginForms(t *testing.T) {
	t.Parallel()
	view := webtest.NewRequest("/", nil, nil).View
	view.Config.Settings = new(resource.Settings)
	view.Config.Settings.Console.Hosts = []string{"example.com"}
	handler := console.HandlerOf(console.New(console.Config{Views: fixedView{view}, Now: time.Now}))

	for _, pattern := range allPatterns() {
		method, path, _ := strings.Cut(pattern, " ")
		refusals := map[string]string{"same-origin": "Your session has ended"}
		if method == http.MethodPost {
			refusals["same-site"] = "cross-origin request"
		}

		for site, want := range refusals {
			w, r := httptest.NewRecorder(), httptest.NewRequest(method, path+"?q=x", nil)
			r.Header.Set("Sec-Fetch-Site", site)
			r.Header.Set("Sec-Fetch-Dest", "document")
			handler.ServeHTTP(w, r)
			if w.Code != http.StatusForbidden || !strings.Contains(w.Body.String(), want) {
				t.Errorf("%s, %s: status %d, want 403 with %q", pattern, site, w.Code, want)
			}
		}
	}
}

type fixedView struct{ view *state.View }

func (v fixedView) Load() *state.View { return v.view }

func (v fixedView) WaitRevision(context.Context, revision.Revision) (*state.View, error) {
	return v.view, nil
}
