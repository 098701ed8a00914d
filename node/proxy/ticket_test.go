package proxy_test

import (
	"net/http"
	"testing"
)

// The application's scripts could read the ticket from the URL of a page, so even a failed handoff
// redirects to a URL without the ticket.
func TestFailedHandoffRedirectsAwayFromTicketURL(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})

	for name, r := range map[string]*http.Request{
		"a spelling": mesh.request(http.MethodGet, "billing.example.com", "/.iapmesh/hand%6fff?ticket=x", nil),
		"a host":     mesh.request(http.MethodGet, "nowhere.example.com", "/.iapmesh/handoff?ticket=x", nil),
	} {
		r.Header.Set("Accept", browser)
		res := mesh.do(r)
		want := "/.iapmesh/handoff?request=" + res.Header.Get("X-Request-Id")
		if res.StatusCode != http.StatusFound || res.Header.Get("Location") != want {
			t.Errorf("%s: status %d, headers %v; want 302 to %s", name, res.StatusCode, res.Header, want)
		}
	}
}
