package proxy_test

import (
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// storeSecrets replaces all secrets with copies of the named secret. values maps each recipient group to
// its value.
func (mesh *testMesh) storeSecrets(name string, values map[string]string) {
	mesh.commit(func(c *keyring.Contents) {
		c.Secrets = map[string]*keyring.Secret{}
		for group, value := range values {
			s := &keyring.Secret{RecipientGroup: group, Name: keyring.UserSecret(name), Ciphertext: []byte(value)}
			c.Secrets[group+"/"+s.Name] = s
		}
	})
}

const ordersYAML = `---
kind: Route
name: orders
hosts: [orders.example.com]
allow: [{anyone: true}]
`

func TestUpstreamRegionProxyAddsItsRegionalSecret(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: ordersYAML + `upstreams: [{url: http://APP, region: us-east}]
secret_headers: {X-Token: orders}
`}, "us")

	const us = "assert/us-east/_"
	for want, values := range map[string]map[string]string{
		"only of us-east": {us: "only of us-east"},
		"of us-east":      {us: "of us-east", "assert/eu-west/_": "of eu-west", keyring.GroupProxies: "of all"},
		"of all":          {"assert/us-east/orders": "of a selector", keyring.GroupProxies: "of all"},
		"":                {"assert/eu-west/_": "of eu-west"},
	} {
		mesh.storeSecrets("orders", values)
		res := mesh.get("orders.example.com", "/", nil)
		if want == "" {
			if res.code() != "no_secret" {
				t.Errorf("with the secrets %v: response = %d %s, want the code \"no_secret\"", values, res.StatusCode, res.body)
			}
		} else if got := http.Header(res.echo(t).Headers).Get("X-Token"); got != want {
			t.Errorf("with the secrets %v: X-Token at the application = %q, want %q", values, got, want)
		}
	}
}

// The request is first sent to the proxy in us-east, which is down. The near node then connects to the other
// upstream itself.
func TestFailoverToDirectUpstreamAddsSecretHeaders(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ group, value, want string }{
		"it has the secret":      {"assert/eu-west/_", "deploy", "deploy"},
		"it lacks the secret":    {"assert/us-east/_", "deploy", ""},
		"it impersonates nobody": {"assert/eu-west/_", " ", ""},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := meshThatPrefersDeadRegion(t)
			mesh.storeSecrets("orders", map[string]string{tc.group: tc.value})

			r := mesh.request(http.MethodGet, "orders.example.com", "/", nil)
			r.Header.Set("Impersonate-User", "root")
			res := mesh.do(r)
			if tc.want == "" {
				if res.StatusCode == http.StatusOK {
					t.Errorf("the request was forwarded without a usable secret, want it refused; the application received %s",
						res.body)
				}
			} else if got := http.Header(res.echo(t).Headers).Get("Impersonate-User"); got != tc.want {
				t.Errorf("Impersonate-User at the application = %q, want %q", got, tc.want)
			}

			// The record of a served request names only its last upstream.
			records := mesh.awaitRecords(audit.KindDecision, 2)
			relayed := slices.ContainsFunc(records, func(r audit.Record) bool { return r.Destination == "node://us" })
			if tc.want == "" && !relayed {
				t.Errorf("records = %+v, want a request that was first sent to node://us", records)
			}
		})
	}
}

// meshThatPrefersDeadRegion returns a mesh whose route has an upstream behind an unreachable proxy, and a
// local upstream that works, but has recently failed.
func meshThatPrefersDeadRegion(t *testing.T) *farMesh {
	t.Helper()
	dir := must.Get(os.MkdirTemp("", "app")) // t.TempDir is too long for a socket
	t.Cleanup(func() { os.RemoveAll(dir) })
	socket := filepath.Join(dir, "s")
	routes := ordersYAML + "secret_headers: {Impersonate-User: orders}\nconnect_timeout: 100ms\n" +
		"upstreams: [{url: 'unix:" + socket + "'}, {url: 'http://APP', region: us-east}]\n"
	mesh := newFarMesh(t, options{routes: routes})
	mesh.storeSecrets("orders", map[string]string{"assert/eu-west/_": "deploy"})
	mesh.get("orders.example.com", "/", nil) // fails, because nothing listens yet

	listener := must.Get(net.Listen("unix", socket))
	t.Cleanup(func() { listener.Close() })
	go http.Serve(listener, mesh.app.Config.Handler)

	mesh.down.Store(new("us"))
	mesh.commit(func(c *keyring.Contents) {
		c.Nodes["us"] = &keyring.Node{ID: "us", Name: "us", Region: "us-east", State: keyring.NodeActive,
			Roles: []keyring.Role{keyring.RoleProxy}}
	})
	return mesh
}
