package integration_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"math/big"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/node/signin/login"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

const (
	needsDevice = "requires a managed device"
	served      = `"served"`
)

func TestDeviceIsCheckedOnceAndTrustedInEveryRegion(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west", "us-east")
	laptop, far := m.computer(m.issue(m.laptops, "C02XK1")), m.In("us-east")

	// A route that admits only managed devices starts the device check without a step-up page. Here, different
	// nodes check the device and sign the user in.
	m.wantPage("the first visit", laptop.open(far.URL(nodetest.EchoHost, "/managed/x?y")), http.StatusOK,
		"/managed/x?y")
	m.wantPage("the other region", laptop.visit("/managed"), http.StatusOK, served)
	laptop.open(m.home.URL(nodetest.FinanceHost, "/"))
	laptop.open(m.home.URL(nodetest.SignInHost, "/"))
	if n := laptop.prompts.Load(); n != 1 {
		t.Errorf("the browser was asked for a certificate %d times, want 1", n)
	}

	// A step-up is a new sign-in, so it checks the device again even though it only asks for MFA.
	page := laptop.visit("/both?x")
	m.wantPage("without a second factor", page, http.StatusForbidden, "step_up=mfa\"")
	m.wantPage("after the button", laptop.confirm(page), http.StatusOK, "/both?x")
	if n := laptop.prompts.Load(); n != 2 {
		t.Errorf("after the step-up, the browser was asked for a certificate %d times, want 2", n)
	}

	m.Eventually("the records of the sign-in and of a decision name the device", func() bool {
		kinds := map[string]bool{}
		for _, found := range m.Records(&iapmeshv1.QueryRequest{}) {
			if r := scenario.Decode(t, found); r.Detail["device"] == "laptops/C02XK1" && r.Detail["device_serial"] != "" {
				kinds[string(r.Kind)] = true
			}
		}
		return kinds["sign_in"] && kinds["decision"]
	})
}

func TestDeviceCheckAcceptsOnlyValidCertificatesFromItsAuthority(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west")
	const invalid = "device certificate is not valid"
	laptop := func(change func(*x509.Certificate)) *tls.Certificate { return m.issue(m.laptops, "C1", change) }
	// The impostor also sends its own CA certificate, which has the same name as the trusted CA.
	impostor := newMDM(t, "Laptops")
	chained := m.issue(impostor, "C1")
	block, _ := pem.Decode([]byte(impostor.PEM()))
	chained.Certificate = append(chained.Certificate, block.Bytes)

	for name, tc := range map[string]struct {
		certificate *tls.Certificate
		page        string
	}{
		"none":              {nil, "This is not a managed device"},
		"another authority": {m.issue(m.phones, "P1"), "requires a different device"},
		"an unknown CA":     {m.issue(newMDM(t, "Other"), "C1"), invalid},
		"its own chain":     {chained, invalid},
		"no name":           {m.issue(m.laptops, ""), invalid},
		"expired":           {laptop(func(c *x509.Certificate) { c.NotAfter = time.Now().Add(-time.Minute) }), invalid},
		"not yet valid":     {laptop(func(c *x509.Certificate) { c.NotBefore = time.Now().Add(time.Hour) }), invalid},
		"no key usage":      {laptop(func(c *x509.Certificate) { c.ExtKeyUsage = []x509.ExtKeyUsage{} }), invalid},
		"a server's": {laptop(func(c *x509.Certificate) {
			c.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth}
		}), invalid},
		"a CA below": {laptop(func(c *x509.Certificate) { c.IsCA, c.BasicConstraintsValid = true, true }), invalid},
	} {
		c := m.computer(tc.certificate)
		page := c.visit("/managed")
		m.wantPage(name, page, http.StatusForbidden, needsDevice)
		m.wantPage(name+", after the button", c.confirm(page), http.StatusForbidden, tc.page)
		m.wantPage(name+", elsewhere", c.visit("/whoami"), http.StatusOK, "ana@example.com")
	}

	// This user first signs in on a route that requires no device.
	c := m.computer(m.issue(m.laptops, "C1"))
	c.visit("/whoami")
	if n := c.prompts.Load(); n != 0 {
		t.Errorf("a route without a device rule caused %d certificate prompts, want 0", n)
	}
	m.wantPage("a laptop, after the button", c.confirm(c.visit("/managed?x")), http.StatusOK, "/managed?x")
	m.wantPage("the page for trials", c.open(m.home.DeviceURL()), http.StatusOK, "laptops/C1")

	// After the CA changes, neither the user's session nor a resumed TLS session may keep the old device
	// trusted.
	m.trust(newMDM(t, "Laptops"), "")
	m.wantPage("after a change of the CA", c.visit("/managed"), http.StatusForbidden, needsDevice)
	m.wantPage("the page for trials after it", c.open(m.home.DeviceURL()), http.StatusForbidden, invalid)
}

func TestOnlyDeviceListenerRequestsCertificateOnEveryHandshake(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west")
	certificate := m.issue(m.laptops, "C1")
	cache := tls.NewLRUClientSessionCache(8)
	handshake := func(address, name string) (asked *tls.CertificateRequestInfo, state tls.ConnectionState) {
		d := tls.Dialer{Config: &tls.Config{
			ServerName: name, InsecureSkipVerify: true, NextProtos: []string{"h2", "http/1.1"},
			MaxVersion: tls.VersionTLS12, ClientSessionCache: cache, // in TLS 1.2, the session ticket is part of the handshake
			GetClientCertificate: func(r *tls.CertificateRequestInfo) (*tls.Certificate, error) {
				asked = r
				return certificate, nil
			},
		}}
		conn, err := d.DialContext(t.Context(), "tcp", address)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		return asked, conn.(*tls.Conn).ConnectionState()
	}

	listen := m.home.Config().Listen
	for _, name := range []string{nodetest.DeviceHost, nodetest.DeviceHost, nodetest.EchoHost, "other.example", ""} {
		asked, state := handshake(listen.Device, name)
		if asked == nil || len(asked.AcceptableCAs) != 2 || state.DidResume || state.NegotiatedProtocol == "h2" {
			t.Errorf("device listener with server name %q: certificate request = %v, resumed = %t, protocol = %q; want a request that names 2 CAs, no resumption, and no h2",
				name, asked, state.DidResume, state.NegotiatedProtocol)
		}
	}
	for _, name := range []string{nodetest.DeviceHost, nodetest.SignInHost, nodetest.EchoHost} {
		if asked, _ := handshake(listen.Proxy, name); asked != nil {
			t.Errorf("server name %s: the proxy listener requests a client certificate, want only the device listener to",
				name)
		}
	}

	// Send each listener a request that is meant for the other, as happens when a browser reuses an HTTP/2
	// connection for another host.
	c := m.computer(certificate)
	check, err := url.Parse(c.followUntil(login.PathDevice, m.home.URL(nodetest.EchoHost, "/managed")))
	if err != nil {
		t.Fatal(err)
	}
	m.wantPage("at the port for users", c.open(m.home.URL(nodetest.DeviceHost, check.RequestURI())),
		http.StatusMisdirectedRequest, "listen.device")
	m.wantPage("an application at the port for devices", c.open(m.home.DeviceURL()+"/whoami"), http.StatusNotFound, "")
}

func TestDeviceCheckIgnoresClientCertificateHeaders(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west")
	m.Apply(strings.Replace(m.home.DeviceSettings(), "name: mesh\n", "name: mesh\ntrusted_proxies: [127.0.0.0/8]\n", 1))

	text := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: m.issue(m.laptops, "C1").Certificate[0]})
	var headers []string
	for _, name := range []string{"Client-Cert", "X-Forwarded-Client-Cert", "X-Ssl-Client-Cert", "Ssl-Client-Cert",
		"X-Forwarded-Tls-Client-Cert", "X-Amzn-Mtls-Clientcert"} {
		headers = append(headers, name, url.QueryEscape(string(text)))
	}

	program := &mcpClient{t: t, mesh: m.Mesh}
	resp, page := program.send(m.computer(nil).Client, http.MethodGet, m.home.DeviceURL(), "", headers...)
	if resp.StatusCode != http.StatusForbidden || !strings.Contains(page, "showed no certificate") {
		t.Errorf("device check with a certificate only in headers: got %s, want 403 with \"showed no certificate\": %s",
			resp.Status, page)
	}
}

func TestDeviceCheckRejectsRevokedDevice(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west")
	const blocked = "This device is blocked"
	revoke := func(block bool) {
		var resp *iapmeshv1.RevokeResponse
		m.Eventually("the device is revoked", func() bool {
			return m.Try(func(ctx context.Context, conn grpc.ClientConnInterface, _ ...grpc.CallOption) (err error) {
				resp, err = iapmeshv1.NewRevocationServiceClient(conn).Revoke(ctx, &iapmeshv1.RevokeRequest{
					Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_DEVICE, Value: "laptops/C1", Block: block,
					Reason: "lost"})
				return err
			}) == nil
		})
		m.AwaitRollout(resp.Rollout)
	}

	listed := m.issue(m.laptops, "C2")
	lost, other := m.computer(m.issue(m.laptops, "C1")), m.computer(listed)
	m.wantPage("before", lost.visit("/managed"), http.StatusOK, served)
	m.wantPage("the other laptop", other.visit("/managed"), http.StatusOK, served)

	revoke(false)
	m.wantPage("after a revocation", lost.visit("/managed"), http.StatusOK, served)
	if a, b := lost.prompts.Load(), other.prompts.Load(); a != 2 || b != 1 {
		t.Errorf("the revoked laptop was checked %d times and the other laptop %d times, want 2 and 1", a, b)
	}

	revoke(true)
	m.wantPage("after a block", lost.confirm(lost.visit("/managed")), http.StatusForbidden, blocked)

	// While the CRL is unavailable, existing sessions keep working, but no new device is accepted.
	var list atomic.Pointer[[]byte]
	lists := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if der := list.Load(); der != nil && r.URL.Path == "/now.crl" {
			_, _ = w.Write(*der) // a partial write would fail the test anyway
		}
	}))
	defer lists.Close()
	m.trust(m.laptops, "crl_url: "+lists.URL+"/missing.crl")
	third := m.computer(m.issue(m.laptops, "C3"))
	m.wantPage("without a list", third.confirm(third.visit("/managed")), http.StatusForbidden, "cannot be checked")
	m.wantPage("a session without a list", other.visit("/managed"), http.StatusOK, served)

	der, err := m.laptops.CRL(1, time.Now().Add(-time.Minute), time.Now().Add(time.Hour), listed.Leaf.SerialNumber)
	if err != nil {
		t.Fatal(err)
	}
	list.Store(&der)
	m.trust(m.laptops, "crl_url: "+lists.URL+"/now.crl")
	m.Eventually("the mesh has fetched the CRL", func() bool { return third.open(m.home.DeviceURL()).StatusCode == http.StatusOK })
	m.wantPage("on the list", other.confirm(other.visit("/managed")), http.StatusForbidden, blocked)
	m.wantPage("not on the list", third.confirm(third.visit("/managed")), http.StatusOK, served)
}

func TestDeviceAuthorityCanIdentifyDevicesByDNSSAN(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west")
	c := m.computer(m.issue(m.laptops, "", func(c *x509.Certificate) { c.DNSNames = []string{"WS1.corp.test"} }))
	m.wantPage("by common name", c.open(m.home.DeviceURL()), http.StatusForbidden, "set id: san_dns")

	m.trust(m.laptops, "id: san_dns")
	m.wantPage("by DNS name", c.open(m.home.DeviceURL()), http.StatusOK, "laptops/WS1.corp.test")
	m.wantPage("the route", c.visit("/managed"), http.StatusOK, served)

	unnamed := m.computer(m.issue(m.laptops, "C1"))
	m.wantPage("without a DNS name", unnamed.open(m.home.DeviceURL()), http.StatusForbidden, "it has no san_dns")
}

func TestDeltaCRLRevokesDeviceCheckedAtAnotherNode(t *testing.T) {
	t.Parallel()
	m := startDeviceMesh(t, "eu-west", "us-east")
	now, serial := m.Now(), big.NewInt(0x13)
	pki := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		list := x509.RevocationList{Number: big.NewInt(1), ThisUpdate: now, NextUpdate: now.Add(time.Hour)}
		if r.URL.Path == "/delta.crl" {
			list.Number, list.ExtraExtensions = big.NewInt(2), []pkix.Extension{mdm.DeltaCRLIndicator(1)}
			list.RevokedCertificateEntries = []x509.RevocationListEntry{{SerialNumber: serial, RevocationTime: now}}
		}
		der, err := m.laptops.SignCRL(list)
		if err != nil {
			t.Errorf("sign the CRL: %v", err)
		}
		_, _ = w.Write(der)
	}))
	t.Cleanup(pki.Close)
	m.trust(m.laptops, "crl_url: '"+pki.URL+"/base.crl'")

	lost := m.computer(m.issue(m.laptops, "C1", func(c *x509.Certificate) {
		c.SerialNumber, c.ExtraExtensions = serial, []pkix.Extension{mdm.FreshestCRL(pki.URL + "/delta.crl")}
	}))
	m.Eventually("the device is refused", func() bool {
		return strings.Contains(lost.open(m.In("us-east").DeviceURL()).text, "its CA has revoked")
	})
	m.wantPage("another device", m.computer(m.issue(m.laptops, "C2")).visit("/managed"), http.StatusOK, served)
}
