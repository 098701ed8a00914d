package console_test

import (
	"fmt"
	"html"
	"net/http"
	"net/http/httptest"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// pages loads path and follows its "next" links, and returns all pages.
func (a *consoleUser) pages(path string) (all []consolePage) {
	next := regexp.MustCompile(`rel="next" href="([^"]*)"`)
	for len(all) < 10 {
		all = append(all, a.get(path))
		link := next.FindStringSubmatch(all[len(all)-1].html)
		if link == nil {
			return all
		}
		path = html.UnescapeString(link[1])
	}
	a.t.Fatalf("still found a next page after 10 pages, at %s", path)
	return nil
}

func textOf(pages []consolePage) (text string) {
	for _, p := range pages {
		text += p.text
	}
	return text
}

func TestAuditLogShowsOneRowPerRequest(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	west := mesh.In("eu-west")
	edge := mesh.AddNode("edge", "proxy")
	application := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(http.StatusTeapot)
	}))
	t.Cleanup(application.Close)
	const route = "---\n{kind: Route, name: %s, hosts: [echo.localhost], path: /%[1]s, identity_providers: [dev], " +
		"allow: [{authenticated: true}], upstreams: [{url: %q, region: %s}], audit: {durable: before_forward}}\n"
	// With before_forward, each outcome has a record of its own.
	mesh.AwaitRollout(mesh.Apply(fmt.Sprintf(route, "near", application.URL, "eu-west") +
		fmt.Sprintf(route, "far", application.URL, "edge") + fmt.Sprintf(route, "down", "http://127.0.0.1:1", "eu-west")))

	user, a := west.SignIn(bob), signIn(t, mesh, west, ana)
	const requests = 60
	for i := range requests {
		user.Poll(west, nodetest.EchoHost, fmt.Sprintf("/near/%d", i)) // unlike Get, Poll never sends a request twice
	}
	user.Poll(west, nodetest.EchoHost, "/down")
	mesh.Eventually("a request is served through the other region", func() bool {
		return user.Poll(west, nodetest.EchoHost, "/far/first") == http.StatusTeapot
	})
	user.Poll(west, nodetest.EchoHost, "/far/once")

	a.sees("/audit?q=/down", "Allowed, not completed 502 in")
	once := a.sees("/audit?q=/far/once", "1 entry for", "Allowed 418 in")
	if strings.Count(once.text, "GET ") != 1 {
		t.Errorf("a request that two proxies decided is not shown as exactly one row: %s", once.text)
	}

	for _, path := range []string{"/audit", "/audit?q=" + bob} { // outcome records have no user, but must still be merged
		pages := a.pages(path)
		text := textOf(pages)
		for i := range requests {
			if n := strings.Count(text, fmt.Sprintf("/near/%d near Allowed 418 in", i)); n != 1 {
				t.Fatalf("%s shows request %d in %d rows, want 1: %s", path, i, n, text)
			}
		}
		if len(pages) < 2 || !strings.Contains(pages[1].text, "Show the newest") || strings.Contains(text, "outcome") {
			t.Errorf("%s has %d pages, want at least 2, with a link to the newest and no separate outcome rows: %s",
				path, len(pages), text)
		}
	}

	viewer := signIn(t, mesh, west, bob)
	checkAuditDateSearchAndExport(t, viewer, user)
	checkAccessReview(t, viewer)

	refused := west.SignIn(ana).Visit(west, nodetest.FinanceHost, "/").Header.Get("X-Request-Id")
	page := a.sees("/requests/"+refused, "Closest matching policy: allow rule 1 of billing", "by password")
	if !strings.Contains(page.html, `<span class="copy"><code>`+refused) || strings.Contains(page.html, `"s ok"`) {
		t.Errorf("the page of a refused request should have a copy button and no green mark: %s", page.html)
	}

	mesh.Eventually("the overview counts all refusals in the audit log", func() bool {
		var n uint64
		for _, found := range mesh.Records(&iapmeshv1.QueryRequest{Decision: audit.Deny}) {
			record := must.Get(audit.Decode(found.Record))
			n += auditfacts.Of(&record).Refusals
		}
		return strings.Contains(a.get("/").text, fmt.Sprintf(" %d requests were refused in the last hour", n))
	})
	a.sees("/", "by "+ana)
	checkOnlyOwnersReadRecordings(t, a, edge, application.URL)
}

func TestLongListsArePaginated(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west")
	var routes strings.Builder
	for i := range 60 {
		fmt.Fprintf(&routes, "---\n{kind: Route, name: item-%02d, hosts: [r%[1]d.localhost], answer: {status: 200}}\n", i)
		mesh.IssueKey(fmt.Sprintf("item-%02d", i), nil)
	}
	mesh.Apply(routes.String())
	mesh.In("eu-west").SignIn(bob)
	a := signIn(t, mesh, mesh.In("eu-west"), ana)

	for _, path := range []string{"/access?", "/access/user?q=" + bob, "/keys?all=1"} {
		a.sees(path, "1 to 50 of 6")
		pages := a.pages(path)
		for i := range 60 {
			if n := strings.Count(textOf(pages), fmt.Sprintf("item-%02d", i)); n != 1 {
				t.Fatalf("%s lists item %d %d times, want once: %s", path, i, n, textOf(pages))
			}
		}
		if len(pages) != 2 || !strings.Contains(pages[1].html, `rel="prev"`) {
			t.Errorf("%s has %d pages, want 2, with a link back from the second", path, len(pages))
		}
		a.sees(path+"&skip=9223372036854775807", "51 to 6")
		a.sees(path+"&skip=-1", "1 to 50 of 6")
	}

	for path, button := range map[string]string{"/keys/bootstrap": "Revoke this key", "/sessions": "End session",
		"/sessions?q=nobody": "Block this user", "/nodes/eu-west-1": "Quarantine, remove"} {
		if !regexp.MustCompile(`class="[^"]*stop"[^>]*>` + button).MatchString(a.sees(path, button).html) {
			t.Errorf("%s: the button %q lacks the class \"stop\" that marks destructive actions", path, button)
		}
	}
}

func TestFollowerPaginatesSessionsAndFindsNewUsers(t *testing.T) {
	t.Parallel()
	tier.Long(t)

	mesh := nodetest.StartWithConsole(t, "eu-west", "us-east", "ap-south")
	west, a := mesh.In("eu-west"), signIn(t, mesh, mesh.Follower(), ana)
	a.sees("/access/user?q="+bob, "No user, group or route") // the follower has built its index

	west.SignIn(bob)
	for range 51 {
		west.SignIn(mallory)
	}

	a.sees("/access/user?q="+bob, bob+" can access")
	a.sees("/sessions?q=mallory", "2 users are signed in", "1 to 50 of 5")
	a.sees("/sessions?q=mallory&skip=9000", "51 to 5", mallory)
	a.sees("/sessions?q=BOB@&region=eu-west", bob)
	a.sees("/sessions?q=BOB@&region=us-east", "No matching sessions")
}
