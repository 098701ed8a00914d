package mesh

import (
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	providerName = "dev" // the identity provider's name in mesh.yaml
	clientID     = "iapmesh"
	secretName   = "dev-client"
	callbackPath = "/.iapmesh/callback"
	jwksPath     = "/.well-known/iapmesh/jwks.json"
	// mcpHost is plain localhost, because many MCP clients run on Node.js, which cannot resolve subdomains of
	// localhost on every system.
	mcpHost = "localhost"
)

// services holds the servers that run in this process: the identity provider and the applications.
type services struct {
	users   []dev.User
	failed  chan error // receives the errors of failed listeners
	servers []*http.Server
	running sync.WaitGroup
}

func (m *Mesh) issuer() string { return fmt.Sprintf("https://%s:%d", SignInHost, m.ports.proxy(0)) }
func (m *Mesh) idpURL() string { return "https://" + local(m.ports.idp()) }

func (m *Mesh) consoleURL(i int) string {
	return fmt.Sprintf("https://%s:%d", ConsoleHost, m.ports.console(i))
}

func (m *Mesh) startServices() (*services, error) {
	s := &services{failed: make(chan error, len(m.ports.all()))}
	provider, err := m.newProvider()
	if err != nil {
		return nil, err
	}
	s.users = provider.Users()

	leaf, err := tls.LoadX509KeyPair(m.leafCert, m.leafKey)
	if err != nil {
		return nil, fmt.Errorf("provider's certificate: %w", err)
	}

	err = s.serve(m.ports.idp(), provider.Handler(),
		&tls.Config{Certificates: []tls.Certificate{leaf}, MinVersion: tls.VersionTLS12}, m.logger)
	for i, region := range regions {
		if err == nil {
			err = s.serve(m.ports.echo(i), app.NewEcho(m.appConfig("echo", EchoHost, region)), nil, m.logger)
		}
	}
	if err == nil {
		err = s.serve(m.ports.billing(), app.NewBilling(m.appConfig("billing", BillingHost, "")), nil, m.logger)
	}
	if err == nil {
		err = s.serve(m.ports.mcp(), app.NewMCP(m.appConfig("tools", mcpHost, "")), nil, m.logger)
	}

	if err != nil {
		s.stop()
		return nil, err
	}
	return s, nil
}

// newProvider creates the identity provider, with redirect URIs for each region's port and for the ports of
// nodes added later.
func (m *Mesh) newProvider() (*idp.Provider, error) {
	c := idp.Config{Issuer: m.idpURL(), ClientID: clientID, ClientSecret: m.kept.ClientSecret, Dir: m.dir,
		// The first redirect URI has no port, because apply tries that one first.
		Logger: m.logger, RedirectURIs: []string{"https://" + SignInHost + callbackPath}}
	for i := range perKind {
		origin := fmt.Sprintf("https://%s:%d", SignInHost, m.ports.proxy(i))
		c.RedirectURIs = append(c.RedirectURIs, origin+callbackPath, m.consoleURL(i)+callbackPath)
		c.PostLogoutRedirectURIs = append(c.PostLogoutRedirectURIs, origin+"/.iapmesh/sign_out/complete")
	}
	return idp.New(c)
}

// appConfig returns an application's configuration. It trusts every region's JWKS, so that the application
// keeps working while a region is down.
func (m *Mesh) appConfig(name, host, region string) app.Config {
	c := app.Config{
		Name: name, Issuer: m.issuer(), Audience: host, Region: region, Logger: m.logger,
		// The application sets its own timeout for each fetch.
		Client: dev.Client(dev.Config{CA: m.authority.Pool()}),
	}
	for i := range regions {
		c.JWKS = append(c.JWKS, fmt.Sprintf("https://%s:%d%s", host, m.ports.proxy(i), jwksPath))
	}
	return c
}

func (s *services) serve(port int, h http.Handler, secure *tls.Config, logger *slog.Logger) error {
	l, err := net.Listen("tcp", local(port))
	if err != nil {
		return fault.New(fault.Unavailable, "port %d: %w", port, err)
	}

	server := &http.Server{
		Handler: h, TLSConfig: secure, ReadHeaderTimeout: 10 * time.Second,
		ErrorLog: slog.NewLogLogger(logger.Handler(), slog.LevelDebug),
	}
	s.servers = append(s.servers, server)

	s.running.Go(func() {
		serve := server.Serve
		if secure != nil {
			serve = func(l net.Listener) error { return server.ServeTLS(l, "", "") }
		}
		if err := serve(l); !errors.Is(err, http.ErrServerClosed) {
			s.failed <- fmt.Errorf("serve port %d: %w", port, err)
		}
	})
	return nil
}

func (s *services) stop() {
	for _, server := range s.servers {
		_ = server.Close() // do not wait for WebSockets or event streams: the process is exiting
	}
	s.running.Wait()
}
