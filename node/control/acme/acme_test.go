package acme_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/letsencrypt/pebble/v2/ca"
	"github.com/letsencrypt/pebble/v2/db"
	"github.com/letsencrypt/pebble/v2/va"
	"github.com/letsencrypt/pebble/v2/wfe"
	"github.com/miekg/dns"

	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

// The CA sends its challenges to a follower, while the leader orders the certificates.
func TestAllNodesServeCertificatesObtainedByLeader(t *testing.T) {
	tier.Long(t)

	t.Setenv("PEBBLE_VA_NOSLEEP", "1")
	t.Setenv("PEBBLE_WFE_NONCEREJECT", "0")
	mesh := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	challenged := mesh.Follower()
	challenged.Stop()
	challenged.Configure(func(c *node.Config) {
		c.Listen.HTTP = nodetest.Addresses(t)()
		c.TLS.Certificates = nil
	})
	challenged.Start()
	challenged.AwaitReady()

	stolen := mesh.AddNode("sa-east", "proxy")
	dnsServer, closedPort := startDNS(t), "127.0.0.1:1"

	failingCA := startCA(t, dnsServer, closedPort, closedPort, time.Hour)
	mesh.Apply(failingCA.settings("http.example.org"))
	mesh.Eventually("the status warns that the CA cannot verify the host", func() bool {
		return slices.ContainsFunc(mesh.Status().Warnings, func(w *iapmeshv1.Warning) bool {
			return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_CERTIFICATE && w.Subject == "http.example.org"
		})
	})

	http := startCA(t, dnsServer, challenged.Config().Listen.HTTP, closedPort, time.Hour)
	mesh.Apply(http.settings("http.example.org"))
	mesh.Eventually("all nodes serve the certificate after HTTP-01", func() bool {
		return http.servedByAllNodes(mesh, "http.example.org")
	})
	mesh.Eventually("a node without certificate files serves the ACME certificate", func() bool {
		return fromCA(servedCertificate(challenged, nodetest.EchoHost))
	})
	if fromCA(servedCertificate(mesh.In("eu-west"), nodetest.EchoHost)) {
		t.Error("a node with a certificate file for the host serves the ACME certificate, want the file's certificate")
	}

	first := servedCertificate(challenged, "http.example.org").SerialNumber
	mesh.RevokeNode(stolen.Config().Name)
	_ = stolen.AwaitEnd()
	mesh.Eventually("the mesh has replaced the certificate whose private key the revoked proxy held", func() bool {
		return http.servedByAllNodes(mesh, "http.example.org") &&
			servedCertificate(challenged, "http.example.org").SerialNumber.Cmp(first) != 0
	})

	alpn := startCA(t, dnsServer, closedPort, challenged.Config().Listen.Proxy, 20*time.Second)
	mesh.Apply(alpn.settings("alpn.example.org"))
	mesh.Eventually("all nodes serve the certificate after TLS-ALPN-01", func() bool {
		return alpn.servedByAllNodes(mesh, "alpn.example.org")
	})

	first = servedCertificate(challenged, "alpn.example.org").SerialNumber
	var leader *nodetest.Region
	mesh.Eventually("the node that receives the CA's challenges is not the leader", func() bool { // on a busy machine, it may have become the leader
		if leader = mesh.Leader(); leader == challenged {
			_, _ = mesh.TryTransferLeadership("")
		}
		return leader != challenged
	})
	leader.Stop()
	mesh.Eventually("the new leader has renewed the certificate", func() bool {
		return alpn.servedByAllNodes(mesh, "alpn.example.org") &&
			servedCertificate(challenged, "alpn.example.org").SerialNumber.Cmp(first) != 0
	})
}

// testCA is a Pebble ACME server.
type testCA struct{ *httptest.Server }

// startCA starts a CA that resolves hosts with the DNS server at names, and validates challenges on the
// ports of the http and https addresses.
func startCA(t *testing.T, names, http, https string, life time.Duration) *testCA {
	t.Helper()
	return serveCA(t, newCA(t, names, http, https, life, nil))
}

// newCA returns the handler of a Pebble CA (see startCA). If keys holds HMAC keys by ID, the CA requires an
// external account binding.
func newCA(t *testing.T, names, http, https string, life time.Duration, keys map[string]string) http.Handler {
	t.Helper()
	quiet, memory := log.New(io.Discard, "", 0), db.NewMemoryStore()
	issuer := ca.New(quiet, memory, "", "ecdsa", 0, 1,
		map[string]ca.Profile{"default": {Description: "short", ValidityPeriod: uint64(life.Seconds())}})
	verifier := va.New(quiet, port(t, http), port(t, https), false, names, memory)

	for id, key := range keys {
		if err := memory.AddExternalAccountKeyByID(id, key); err != nil {
			t.Fatal(err)
		}
	}
	front := wfe.New(quiet, memory, verifier, issuer, nil, false, len(keys) > 0, 1, 1)
	return front.Handler()
}

func serveCA(t *testing.T, ca http.Handler) *testCA {
	t.Helper()
	a := &testCA{httptest.NewTLSServer(ca)}
	t.Cleanup(a.Close)
	return a
}

func port(t *testing.T, address string) int {
	t.Helper()
	_, text, err := net.SplitHostPort(address)
	if err != nil {
		t.Fatal(err)
	}
	n, err := strconv.Atoi(text)
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// startDNS starts a DNS server that resolves every name to 127.0.0.1. It uses TCP, as the CA does.
func startDNS(t *testing.T) string {
	t.Helper()
	return serveDNS(t, func(_ dns.ResponseWriter, q, m *dns.Msg) {
		if q.Question[0].Qtype == dns.TypeA {
			m.Answer = append(m.Answer, &dns.A{A: net.IPv4(127, 0, 0, 1), Hdr: dns.RR_Header{
				Name: q.Question[0].Name, Rrtype: dns.TypeA, Class: dns.ClassINET}})
		}
	})
}

// serveDNS starts a DNS server that calls answer to fill in each reply, and returns its address.
func serveDNS(t *testing.T, answer func(w dns.ResponseWriter, q, reply *dns.Msg)) string {
	t.Helper()
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}

	s := &dns.Server{Listener: l, TsigSecret: map[string]string{"iapmesh.": tsigKey},
		MsgAcceptFunc: func(dns.Header) dns.MsgAcceptAction { return dns.MsgAccept }, // also accept dynamic updates
		Handler: dns.HandlerFunc(func(w dns.ResponseWriter, q *dns.Msg) {
			m := new(dns.Msg).SetReply(q)
			answer(w, q, m)
			_ = w.WriteMsg(m)
		})}
	go func() { _ = s.ActivateAndServe() }()
	t.Cleanup(func() { _ = s.Shutdown() })
	return l.Addr().String()
}

// settings returns a mesh.yaml with one host, whose certificate comes from the CA.
func (a *testCA) settings(host string) string {
	own := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.Certificate().Raw})
	return fmt.Sprintf(`
kind: Settings
name: mesh
issuer: https://login.example.org
sign_in_host: login.example.org
acme:
  directory_url: %s/dir
  email: ops@example.org
  ca: |
    %s
---
kind: Route
name: app
hosts: [%s]
redirect: https://www.example.org/
`, a.URL, strings.ReplaceAll(strings.TrimSpace(string(own)), "\n", "\n    "), host)
}

// servedByAllNodes reports whether all running nodes serve the same Pebble certificate for host.
func (a *testCA) servedByAllNodes(mesh *nodetest.Mesh, host string) bool {
	var first *x509.Certificate
	for _, r := range mesh.Regions() {
		if !r.Running() {
			continue
		}
		shown := servedCertificate(r, host)
		if shown == nil || shown.VerifyHostname(host) != nil || first != nil && !shown.Equal(first) {
			return false
		}
		first = shown
	}
	return fromCA(first)
}

func fromCA(c *x509.Certificate) bool {
	return c != nil && strings.HasPrefix(c.Issuer.CommonName, "Pebble Intermediate")
}

// servedCertificate returns the certificate that a node presents for host, or nil if the handshake fails.
func servedCertificate(r *nodetest.Region, host string) *x509.Certificate {
	d := tls.Dialer{Config: &tls.Config{ServerName: host, InsecureSkipVerify: true}} // the caller inspects the certificate
	c, err := d.DialContext(context.Background(), "tcp", r.Config().Listen.Proxy)
	if err != nil {
		return nil
	}
	defer c.Close()
	return c.(*tls.Conn).ConnectionState().PeerCertificates[0]
}
