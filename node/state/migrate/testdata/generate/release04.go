package main

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"math/big"
	"net/http"
	"net/http/httptest"
	"strconv"
	"time"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/mdm"
)

const (
	deviceHost, devicePort = "device.sample.test", "27442"
	managedApp             = "code.sample.test" // requires a managed device
)

// since04 is true for the samples of 0.4 and later.
func (m *mesh) since04() bool { return must(strconv.Atoi(m.format)) >= 4 }

// deviceAuthorities returns two resources: laptops, which has a CRL, and phones, whose ids are serial numbers.
func (m *mesh) deviceAuthorities() string {
	m.laptops = must(mdm.New("Laptops"))
	crl := must(m.laptops.CRL(7, time.Now().Add(-time.Hour), time.Now().Add(240*time.Hour), big.NewInt(0xbad)))
	if m.since05() {
		crl = m.withDelta(crl)
	}

	return fmt.Sprintf("--- {kind: DeviceAuthority, name: laptops, crl_url: %q, ca: %q}\n"+
		"--- {kind: DeviceAuthority, name: phones, id: serial, ca: %q}\n",
		serve(crl), m.laptops.PEM(), must(mdm.New("Phones")).PEM())
}

// serve returns the URL of a new server that responds with the content.
func serve(content []byte) string {
	handler := func(w http.ResponseWriter, _ *http.Request) { w.Write(content) }
	return httptest.NewServer(http.HandlerFunc(handler)).URL
}

// useFeaturesOf04 stores what 0.4 has added besides resources. It returns the sign-in cookie of carl, who has a
// managed device.
func (m *mesh) useFeaturesOf04(root *ca.Authority) string {
	m.cli("key issue --name ship --private --region ship --routes ship-* --leave-after 120d --key-out ship.key")
	m.cli("key issue --name pods --grant proxy --claim sub=pod --issuer", m.issuer, "--issuer-ca", root.CertFile())
	m.cli("key issue --name rotated --grant proxy --ttl 720h --key-out retiring.key")
	m.cli("key rotate rotated --grace 12h --key-out successor.key")

	for _, device := range []string{"laptops/LOST-1", "phones/a1b2c3", "phones/1234"} {
		m.cli("revoke device", device, "--block --reason lost --wait")
	}

	laptop := must(m.laptops.Issue(x509.Certificate{Subject: pkix.Name{CommonName: "C02XK1"}}))
	carl := newBrowser(root)
	carl.Client.Transport.(*http.Transport).TLSClientConfig.Certificates = []tls.Certificate{laptop}
	signInAt(carl, managedApp, "carl")

	// The leader does not trust the webhook's certificate, so its messages stay in the state.
	webhook := httptest.NewTLSServer(http.NotFoundHandler())
	m.write("client.txt", webhook.URL)
	m.cli("secret set chat --file client.txt")

	page := submit(carl, "https://"+signIn+":"+proxy+"/.iapmesh/access/dba",
		map[string]string{"reason": "a migration", "duration": "4h"})
	for _, approver := range []string{"lena", "mia"} {
		submit(browser(root, approver), page, map[string]string{"answer": "approve-for-1h"})
	}
	return cookie(carl, signIn)
}
