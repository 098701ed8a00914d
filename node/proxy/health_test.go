package proxy_test

import (
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
)

func TestHealthChecksSendSameHeadersAsUserRequests(t *testing.T) {
	t.Parallel()
	cases := map[string]struct{ fields, want string }{
		"public": {"hosts: ['*.a.example.com', a.example.com]", "a.example.com a.example.com https"},
		"wild":   {"hosts: ['*.b.example.com']", "health-check.b.example.com health-check.b.example.com https"},
		"fixed":  {"hosts: [c.example.com]\nhost: wiki.internal", "wiki.internal c.example.com https"},
		"own":    {"hosts: [d.example.com]\nhost: upstream", "APP d.example.com https"},
		"headers": {"hosts: [e.example.com]\nrequest_headers: {X-Tenant: finance}\nsecret_headers: {X-Key: key}",
			"e.example.com e.example.com https finance s3cret"},
	}

	routes, asked := "", map[string]chan string{}
	for name, tc := range cases {
		routes += "---\nkind: Route\nname: " + name + "\nupstreams: [{url: http://APP}]\nallow: [{anyone: true}]\n" +
			"health: /" + name + "\n" + tc.fields + "\n"
		asked[name] = make(chan string, 1)
	}

	mesh := newTestMesh(t, options{routes: routes, app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		h := r.Header
		select {
		case asked[r.URL.Path[1:]] <- strings.TrimSpace(strings.Join([]string{r.Host, h.Get("X-Forwarded-Host"),
			h.Get("X-Forwarded-Proto"), h.Get("X-Tenant"), h.Get("X-Key")}, " ")):
		default:
		}
	})})
	mesh.storeSecrets("key", map[string]string{"assert/eu-west/_": "s3cret", keyring.GroupProxies: "of all"})

	_, stop := mesh.serve(t)
	for name, tc := range cases {
		select {
		case got := <-asked[name]:
			if want := strings.Replace(tc.want, "APP", mesh.app.Listener.Addr().String(), 1); got != want {
				t.Errorf("route %s: the health check's host and headers = %q, want %q", name, got, want)
			}
		case <-time.After(patience):
			t.Fatalf("timed out waiting until the route %s has been health-checked", name)
		}
	}

	if err := stop(0); err != nil {
		t.Error(err)
	}
}
