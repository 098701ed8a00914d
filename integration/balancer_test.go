package integration_test

import (
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"slices"
	"strings"
	"testing"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func insecureTransport(t *testing.T) *http.Transport {
	transport := &http.Transport{TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	t.Cleanup(transport.CloseIdleConnections)
	return transport
}

// httpBalancer terminates TLS and adds X-Forwarded-For. It returns its address.
func httpBalancer(t *testing.T, node string) string {
	forward := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "https", Host: node})
	forward.Transport = insecureTransport(t)
	server := httptest.NewTLSServer(forward)
	t.Cleanup(server.Close)
	return server.Listener.Addr().String()
}

// tcpBalancer passes TCP through without a PROXY header. It returns its address.
func tcpBalancer(t *testing.T, node string) string {
	l := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { l.Close() })
	relay := func(client net.Conn) {
		defer client.Close()
		backend, err := net.Dial("tcp", node)
		if err != nil {
			return
		}
		go func() {
			defer backend.Close()
			io.Copy(backend, client)
		}()
		io.Copy(client, backend)
	}

	go func() {
		for client, err := l.Accept(); err == nil; client, err = l.Accept() {
			go relay(client)
		}
	}()
	return l.Addr().String()
}

// withBalancerPort returns the mesh's initial configuration with the balancer's port added to the issuer,
// and with extra lines in Settings.
func withBalancerPort(mesh *nodetest.Mesh, balancer, settings string) string {
	_, port, _ := net.SplitHostPort(balancer)
	issuer := "issuer: https://" + nodetest.SignInHost
	return strings.Replace(mesh.Configuration(), issuer, issuer+":"+port+"\n"+settings, 1)
}

// findingsAbout returns the causes of doctor's findings that mention a text.
func findingsAbout(t *testing.T, mesh *nodetest.Mesh, text string) (causes []string) {
	t.Helper()
	var checks []*iapmeshv1.Check
	mesh.Eventually("doctor returns its checks", func() bool {
		checks = diagnose(t, mesh)
		return len(checks) > 0
	})

	for _, c := range checks {
		if c.Result == iapmeshv1.CheckResult_CHECK_RESULT_FINDING && strings.Contains(c.Cause+c.Remedy, text) {
			causes = append(causes, c.Object+": "+c.Cause)
		}
	}
	return causes
}

func awaitFinding(t *testing.T, mesh *nodetest.Mesh, about, want string) {
	t.Helper()
	mesh.Eventually("doctor finds: "+want, func() bool {
		return slices.ContainsFunc(findingsAbout(t, mesh, about), func(c string) bool { return strings.Contains(c, want) })
	})
}

func TestDoctorDetectsHTTPLoadBalancerMissingFromTrustedProxies(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	balancer := httpBalancer(t, mesh.In("eu-west").Config().Listen.Proxy)

	mesh.Apply(withBalancerPort(mesh, balancer, ""))
	awaitFinding(t, mesh, "trusted_proxies", "through "+balancer+": the load balancer at 127.0.0.1 forwards")

	mesh.Apply(withBalancerPort(mesh, balancer, "trusted_proxies: [127.0.0.1/32]"))
	mesh.Eventually("doctor's finding about trusted_proxies is gone", func() bool { return len(findingsAbout(t, mesh, "trusted_proxies")) == 0 })
}

func TestDoctorDetectsTCPLoadBalancerThatHidesClientAddresses(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	balancer := tcpBalancer(t, mesh.In("eu-west").Config().Listen.Proxy)

	mesh.Apply(withBalancerPort(mesh, balancer, ""))
	awaitFinding(t, mesh, "listen.proxy_protocol", "through "+balancer+": a load balancer at 127.0.0.1 hides")
}

func TestBalancerInsideAllowedIPRangeCausesWarning(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	balancer := httpBalancer(t, mesh.In("eu-west").Config().Listen.Proxy)
	office := fmt.Sprintf("---\n{kind: Route, name: wiki, hosts: [%s], path: /wiki, answer: {status: 204}, "+
		"allow: [{anyone: true, ips: [127.0.0.0/8]}]}", nodetest.EchoHost)
	mesh.Apply(mesh.Configuration() + office)

	transport := insecureTransport(t)
	get := func(path string) int {
		req := must.Get(http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+balancer+path, nil))
		req.Host = nodetest.EchoHost
		resp := must.Get(transport.RoundTrip(req))
		defer resp.Body.Close()
		return resp.StatusCode
	}

	for range 5 {
		if status := get("/wiki"); status != http.StatusForbidden {
			t.Errorf("status behind an untrusted load balancer = %d, want 403", status)
		}
	}
	awaitWarnings(t, mesh, "rule Route/wiki: IP rules deny the requests that come through 127.0.0.1")
	awaitFinding(t, mesh, "trusted_proxies", "node eu-west-1: it gets requests with X-Forwarded-For from 127.0.0.1")
	if status := get("/.iapmesh/client_address"); status != http.StatusNotFound {
		t.Errorf("status of an anonymous request for the client address = %d, want 404", status)
	}

	mesh.Apply(strings.Replace(mesh.Configuration(), "name: mesh\n", "name: mesh\ntrusted_proxies: [127.0.0.1/32]\n", 1) +
		office)
	awaitWarnings(t, mesh)
}
