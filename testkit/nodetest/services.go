package nodetest

import (
	"crypto/tls"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/node"
)

// The hosts of the mesh under test.
const (
	EchoHost    = "echo.localhost"
	FinanceHost = "billing.localhost"
	SignInHost  = "auth.localhost"
	ConsoleHost = "console.localhost"
	DeviceHost  = "device.localhost"
	clientID    = "iapmesh"
	clientSeed  = "nodetest-client-secret"
)

// services holds the mesh's external dependencies: an identity provider and an application.
type services struct {
	mesh        *Mesh
	root        *ca.Authority
	certificate node.CertificateFiles
	provider    *idp.Provider
	transmitter *transmitter
	issuer      string
	echo        *httptest.Server
	keySets     []string
}

func newServices(m *Mesh) *services {
	s := &services{mesh: m}
	var err error
	s.root, err = ca.Open(filepath.Join(m.dir, "ca"))
	m.must("open the development CA", err)
	s.certificate.CertFile, s.certificate.KeyFile, err = s.root.WriteLeaf(filepath.Join(m.dir, "ca"),
		"mesh", EchoHost, FinanceHost, SignInHost, ConsoleHost, DeviceHost, "localhost", "127.0.0.1")
	m.must("issue the mesh's certificate", err)
	s.startProvider()
	return s
}

// addRegion registers a region's proxy address as a redirect URL at the identity provider, and as a JWKS URL
// for the application.
func (s *services) addRegion(r *Region) {
	_, port, err := net.SplitHostPort(r.config.Listen.Proxy)
	s.mesh.must("proxy address", err)
	s.mesh.must("register the redirect",
		s.provider.AllowRedirect("https://"+SignInHost+":"+port+"/.iapmesh/callback"))
	s.keySets = append(s.keySets, "https://"+EchoHost+":"+port+"/.well-known/iapmesh/jwks.json")
}

// startApplication starts the echo application. Call it after the initial regions have been added, so that it
// knows their JWKS URLs.
func (s *services) startApplication() {
	s.echo = httptest.NewServer(app.NewEcho(app.Config{
		JWKS: s.keySets, Issuer: "https://" + SignInHost, Audience: EchoHost,
		Client: dev.Client(s.client()),
	}))
	s.mesh.t.Cleanup(s.echo.Close)
}

func (s *services) startProvider() {
	m := s.mesh
	var lc net.ListenConfig
	l, err := lc.Listen(m.t.Context(), "tcp", "127.0.0.1:0")
	m.must("listen for the identity provider", err)
	s.issuer = "https://" + l.Addr().String()

	s.provider, err = idp.New(idp.Config{
		Issuer: s.issuer, ClientID: clientID, ClientSecret: clientSeed, SessionLifetime: -1,
	})
	m.must("make the identity provider", err)

	s.transmitter = &transmitter{Handler: s.provider.Handler(), issuer: s.issuer, events: make(chan string),
		acked: make(chan string, 100)}
	server := httptest.NewUnstartedServer(s.transmitter)
	server.Listener.Close()
	server.Listener = l

	leaf, err := s.root.Leaf("127.0.0.1", "localhost")
	m.must("issue the provider's certificate", err)
	server.TLS = &tls.Config{Certificates: []tls.Certificate{leaf}, MinVersion: tls.VersionTLS12}
	server.StartTLS()
	m.t.Cleanup(server.Close)
}

// yaml returns the mesh's initial configuration.
func (s *services) yaml() string {
	indented := "    " + strings.ReplaceAll(strings.TrimSpace(string(s.root.CertPEM())), "\n", "\n    ")
	return fmt.Sprintf(`
kind: Settings
name: mesh
issuer: https://%[1]s
sign_in_host: %[1]s
jwks_max_age: 1s
---
kind: IdentityProvider
name: dev
scim_token: {secret: dev-client}
oidc:
  issuer: %[2]s
  client_id: %[3]s
  client_secret: {secret: dev-client}
  scopes: [openid, email, profile, groups]
  ca: |
%[4]s
---
kind: Route
name: echo
hosts: [%[5]s]
identity_providers: [dev]
upstreams: [{url: %[6]s}]
allow: [{authenticated: true}]
---
kind: Route
name: billing
hosts: [%[7]s]
identity_providers: [dev]
upstreams: [{url: %[6]s}]
max_staleness: 3s
allow: [{groups: [dev/finance]}]
`, SignInHost, s.issuer, clientID, indented, EchoHost, s.echo.URL, FinanceHost)
}

func (s *services) password(user string) string {
	for _, u := range s.provider.Users() {
		if u.Username == user {
			return u.Password
		}
	}
	s.mesh.t.Fatalf("the identity provider has no user %s", user)
	return ""
}

// Password returns a user's password at the identity provider.
func (m *Mesh) Password(user string) string { return m.services.password(user) }

// CertPEM returns the certificate of the CA that browsers and other clients have to trust.
func (m *Mesh) CertPEM() []byte { return m.services.root.CertPEM() }

func (s *services) browser() *dev.Browser {
	return dev.NewBrowser(s.client())
}

// client returns a client configuration that resolves the mesh's hosts to the nodes' IP address.
func (s *services) client() dev.Config {
	ip := s.mesh.ports.ip
	return dev.Config{CA: s.root.Pool(), Hosts: map[string]string{EchoHost: ip, FinanceHost: ip, SignInHost: ip,
		ConsoleHost: ip, DeviceHost: ip}}
}

// ProviderStepUp sets how the identity provider responds to a request for an authentication class or a second
// factor. By default, it provides both.
func (m *Mesh) ProviderStepUp(s idp.StepUp) { m.services.provider.SetStepUp(s) }

// DisableAccount disables a user's account at the identity provider.
func (m *Mesh) DisableAccount(user string) { m.services.provider.Disable(user) }

// ReusedRefreshTokens returns the number of refresh tokens that the identity provider has received twice.
func (m *Mesh) ReusedRefreshTokens() int { return m.services.provider.Reuses() }

// ClientSecret is the value of the secret dev-client.
const ClientSecret = clientSeed

// Serve starts an HTTPS server on loopback, with a certificate issued by the CA that CertPEM returns.
func (m *Mesh) Serve(h http.Handler) *httptest.Server {
	m.t.Helper()
	leaf, err := m.services.root.Leaf("127.0.0.1")
	m.must("issue a certificate", err)

	server := httptest.NewUnstartedServer(h)
	server.TLS = &tls.Config{Certificates: []tls.Certificate{leaf}, MinVersion: tls.VersionTLS12}
	server.StartTLS()
	m.t.Cleanup(server.Close)
	return server
}
