package resource_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

const clusterUpstream = `upstreams: [{url: "https://10.0.0.2:6443"}], `

func clusterRoute(fields string) ([]resource.Document, error) {
	return resource.Parse("mesh.yaml", []byte("{kind: Route, name: prod, hosts: [k8s.example.com], kubernetes: {}, "+
		fields+"}"))
}

func TestKubernetesRouteRejectsIncompatibleFields(t *testing.T) {
	t.Parallel()
	for fields, refused := range map[string]string{
		clusterUpstream + "assertion: {groups: all}":                  "",
		"title: behind an ingress":                                    "an ingress cannot forward",
		"answer: {status: 200}":                                       "must be in upstreams",
		`upstreams: [{url: "tcp://10.0.0.9:22"}]`:                     "kubernetes: cannot be used with tcp://",
		clusterUpstream + "mcp: {}":                                   "mutually exclusive",
		clusterUpstream + "path: /prod":                               "its own host",
		clusterUpstream + "upstream_path: /api":                       "its own host",
		clusterUpstream + "assertion: {claim_headers: {X-Who: user}}": "only groups",
		clusterUpstream + "request_headers: {impersonate-group: a}":   "sets the Impersonate-* headers itself",
		clusterUpstream + "secret_headers: {Impersonate-User: a}":     "sets the Impersonate-* headers itself",
	} {
		_, err := clusterRoute(fields)
		if (err == nil) != (refused == "") || err != nil && !strings.Contains(err.Error(), refused) {
			t.Errorf("%s: got error %v, want %q (empty means no error)", fields, err, refused)
		}
	}
}

// The proxies, explain, diff and policy tests all call Configuration.Decide, so this test covers them all.
func TestKubernetesReadAccessExcludesExecAndProxy(t *testing.T) {
	t.Parallel()
	docs, err := clusterRoute(clusterUpstream + "allow: [{anyone: true, methods: read}]")
	if err != nil {
		t.Fatal(err)
	}
	c, err := resource.Compile(docs, nil)
	if err != nil {
		t.Fatal(err)
	}

	allows := func(subject, method, path string) bool {
		return c.Decide(c.Route("prod"), policy.Request{Principal: identity.Identity{Subject: subject},
			Anonymous: subject == "", Method: method, Host: "k8s.example.com", Path: path, Now: time.Now(),
			SourceIP: netip.MustParseAddr("192.0.2.1"), Region: "eu"}, nil).Allow
	}

	const pods = "/api/v1/namespaces/shop/pods"
	for path, want := range map[string]bool{
		"/": true, "/api": true, pods: true, pods + "/web/log": true, pods + "/exec": true,
		"/api/v1/namespaces/proxy": true, "/api/v1/namespaces/exec/pods/proxy": true, "/api/v1/nodes/proxy": true,
		"/apis/apps/v1/namespaces/shop/deployments/proxy": true,

		pods + "/web/exec": false, pods + "/web/exec/": false, pods + "/web/Exec": false, pods + "/web/attach": false,
		pods + "/web/portforward": false, pods + "/web:8080/proxy/reset": false,
		"/api/v1/namespaces/shop/services/web/proxy": false, "/api/v1/nodes/a/proxy/exec/shop/web/web": false,
		"/api/v1/proxy/nodes/a": false, "/apis/example.com/v1/clusters/a/proxy/api": false,
	} {
		for _, method := range []string{"GET", "HEAD", "OPTIONS"} {
			if got := allows("service/ci", method, path); got != want {
				t.Errorf("%s %s: allowed = %t, want %t", method, path, got, want)
			}
		}
	}

	for _, subject := range []string{"", "service/ci "} { // the trailing space would be lost in an HTTP header
		if allows(subject, "GET", pods) {
			t.Errorf("subject %q is allowed, want it denied because it cannot be impersonated", subject)
		}
	}
}

func TestKubernetesProxyTokenRejectsIncompatibleUpstreamsAndHeaders(t *testing.T) {
	t.Parallel()
	const good = `upstreams: [{url: "https://kubernetes.default.svc", region: eu}]`
	for fields, refused := range map[string]string{
		good: "",
		good + ", secret_headers: {authorization: prod}":              "which sets it",
		`upstreams: [{url: "https://a"}]`:                             "the region of the proxies",
		`upstreams: [{url: "http://a", region: eu}]`:                  "requires an https:// URL",
		`upstreams: [{url: "https://a", region: eu, server_name: b}]`: "the connection is configured in",
	} {
		_, err := resource.Parse("mesh.yaml", []byte("{kind: Route, name: prod, hosts: [k8s.example.com], "+
			"kubernetes: {proxy_token: prod}, "+fields+"}"))
		if (err == nil) != (refused == "") || err != nil && !strings.Contains(err.Error(), refused) {
			t.Errorf("%s: got error %v, want %q (empty means no error)", fields, err, refused)
		}
	}
}
