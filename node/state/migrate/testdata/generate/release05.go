package main

import (
	"bufio"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/json"
	"fmt"
	"log"
	"math/big"
	"net/http"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/mdm"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	consoleHost, consolePort = "console.localhost", "27441" // the CLI resolves *.localhost itself
	console                  = consoleHost + ":" + consolePort
	platformIssuer           = "https://ci.sample.test"
	renewalCookie            = "__Host-iapmesh_renewal"
)

// since05 is true for the samples of 0.5 and later.
func (m *mesh) since05() bool { return must(strconv.Atoi(m.format)) >= 5 }

// resourcesOf05 returns the resources that contain generated keys: an authority whose device IDs are DNS
// names, and the Service of a CI job.
func (m *mesh) resourcesOf05() string {
	m.tablets = must(mdm.New("Tablets"))

	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	m.platform = must(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: key}, nil))
	m.platformKeys = must(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: key.Public(), Use: "sig"}}}))

	return fmt.Sprintf("--- {kind: DeviceAuthority, name: tablets, id: san_dns, ca: %q}\n"+
		"--- {kind: Service, name: plan, groups: [plan], tokens: [{issuer: %q, keys: %q, claims: {sub: job}}]}\n",
		m.tablets.PEM(), platformIssuer, m.platformKeys)
}

// withDelta signs the laptops' CRL again, with a link to a delta CRL that revokes serial number de17a.
func (m *mesh) withDelta(crl []byte) []byte {
	base, now := must(x509.ParseRevocationList(crl)), time.Now()
	delta := must(m.laptops.SignCRL(x509.RevocationList{
		Number: big.NewInt(base.Number.Int64() + 1), ThisUpdate: now, NextUpdate: base.NextUpdate,
		ExtraExtensions: []pkix.Extension{mdm.DeltaCRLIndicator(base.Number.Int64())},
		RevokedCertificateEntries: []x509.RevocationListEntry{
			{SerialNumber: big.NewInt(0xde17a), RevocationTime: now},
		},
	}))

	base.ExtraExtensions = []pkix.Extension{mdm.FreshestCRL(serve(delta))}
	return must(m.laptops.SignCRL(*base))
}

// useFeaturesOf05 stores two administrator sessions, a resource with an owner, and a change from an export.
func (m *mesh) useFeaturesOf05(root *ca.Authority) {
	m.loginAsPerson(root)

	job := m.adminLogin(root, "--profile-out plan.json --service plan --token-file -")
	job.Stdin = strings.NewReader(m.jobToken("job", "iapmesh:admin@mesh.example.com"))
	check(job.Run())
	m.write("job.jwt", m.jobToken("job", "https://preview.sample.test"))

	// The CLI cannot set an owner, so call the API as the Terraform provider does.
	api := must(client.Dial(filepath.Join(m.dir, "admin.json")))
	defer api.Close()
	must(iapmeshv1.NewConfigServiceClient(api.Conn()).Apply(context.Background(), &iapmeshv1.ApplyRequest{
		Resources: []*iapmeshv1.Resource{
			{Kind: "Zone", Name: "owned", Spec: []byte(`{"kind":"Zone","name":"owned"}`)},
		},
		Owners: map[string]string{"Zone/owned": "first-state"},
	}))

	m.write("export.yaml", string(must(m.command("get route files -o yaml").Output()))+"title: Files\n")
	m.cli("apply -f export.yaml --reason retitled --wait")
}

func (m *mesh) adminLogin(root *ca.Authority, flags string) *exec.Cmd {
	cmd := m.command("admin login", console, flags)
	cmd.Env = append(cmd.Env, "SSL_CERT_FILE="+root.CertFile())
	return cmd
}

// loginAsPerson gets a short-lived profile for lena, with a passkey on a managed tablet.
func (m *mesh) loginAsPerson(root *ca.Authority) {
	tablet := must(m.tablets.Issue(x509.Certificate{
		Subject: pkix.Name{CommonName: "Lena"}, DNSNames: []string{"tab-1.sample.test"}}))
	m.write("tablet.der", string(tablet.Leaf.Raw))
	lena := newBrowser(root)
	lena.Client.Transport.(*http.Transport).TLSClientConfig.Certificates = []tls.Certificate{tablet}

	// Without PATH, the command finds no browser to start, and only prints the address.
	cmd := m.adminLogin(root, "--profile-out lena.json --no-browser=false")
	cmd.Stderr = nil
	lines := bufio.NewScanner(must(cmd.StderrPipe()))
	check(cmd.Start())
	defer cmd.Process.Kill()

	for lines.Scan() {
		line := strings.TrimSpace(lines.Text())
		log.Print(line)
		if strings.HasPrefix(line, "https://") {
			page := must(lena.SignIn(context.Background(), line, "lena@example.com", "password"))
			must(lena.Submit(context.Background(), page, must(dev.Forms(page))[0], nil))
		}
	}
	check(cmd.Wait())
}

func (m *mesh) jobToken(subject, audience string) string {
	now := time.Now()
	return must(jwt.Signed(m.platform).Claims(jwt.Claims{
		Issuer: platformIssuer, Subject: subject, Audience: jwt.Audience{audience}, ID: rand.Text(),
		IssuedAt: jwt.NewNumericDate(now), Expiry: jwt.NewNumericDate(now.Add(time.Hour)),
	}).Serialize())
}

// signOut signs a browser out, and returns the cookies that it had for the application.
func signOut(b *dev.Browser) (session, renewal string) {
	session, renewal = cookie(b, app), namedCookie(b, app, renewalCookie)

	req := must(http.NewRequest(http.MethodPost, "https://"+app+":"+proxy+"/.iapmesh/sign_out", nil))
	req.Header.Set("Sec-Fetch-Site", "same-origin")
	check(must(b.Client.Do(req)).Body.Close())
	return session, renewal
}
