package node

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/tracing"
	"github.com/iapmesh/iapmesh/node/control/acme"
	"github.com/iapmesh/iapmesh/node/control/grants"
	"github.com/iapmesh/iapmesh/node/control/leader/devicecrl"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/drain"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// proxyDeps are the dependencies of the proxy role. All are required.
type proxyDeps struct {
	*local
	views    *viewSource
	network  *meshNetwork
	leader   *leaderLink
	auditLog *auditLog
	devices  *devicecrl.Samples
}

// proxyRole signs users in, authorizes their requests and forwards the requests to applications.
type proxyRole struct {
	proxyDeps
	parts
	outbox       *outbox.Outbox
	live         *session.Live // open requests, which a revocation must terminate
	verifier     *session.Verifier
	signIn       *login.Login
	issued       *acme.Served        // the mesh's ACME certificates
	certificates *proxy.Certificates // tls.certificates plus the stored and ACME certificates
	server       *proxy.Proxy
	listener     net.Listener
	site         *reverse.Site // nil without dial_out
	minted       mintedReport
	answering    routeScan[[]byte]
	failing      routeScan[[]proxy.FailingUpstream]
}

func newProxyRole(ctx context.Context, deps proxyDeps) (*proxyRole, error) {
	p := &proxyRole{proxyDeps: deps}
	if err := p.addSignIn(); err != nil {
		return nil, err
	}
	if err := p.addServer(); err != nil {
		return nil, err
	}

	p.warnings = []warningSource{p.server.Warnings, p.anonymousShareWarnings, p.server.LoginWarnings,
		p.server.EndpointWarnings, p.outboxWarnings}

	if err := p.serveRequests(ctx); err != nil {
		return nil, err
	}
	if err := p.serveDeviceChecks(ctx); err != nil {
		return nil, err
	}
	return p, p.serveRedirects(ctx)
}

// addSignIn creates the components that issue and verify sessions.
func (p *proxyRole) addSignIn() error {
	leader := p.leader.calls()
	keys, err := session.OpenKeys(session.KeysConfig{
		Node: p.id.NodeID, Dir: filepath.Join(p.config.DataDir, sessionsDir), Sealer: p.id.Sealer,
		Announcer: leader, Views: p.views.Source, Logger: p.logger, Registerer: p.registry, Now: p.env.Now,
		Clock: p.clock,
	})
	if err != nil {
		return err
	}
	if err := keys.Add(p.id.SessionKey(), p.id.FirstKey); err != nil {
		return err
	}
	if p.outbox, err = p.leader.openOutbox(); err != nil {
		return err
	}

	p.live = session.NewLive(session.LiveConfig{Node: p.id.NodeID, Registerer: p.registry, Now: p.env.Now,
		Sweeps: p.env.Sweeps, Check: p.outbox.Check, PartialGroups: true, Age: p.views.servedAge})
	p.verifier = session.NewVerifier(session.Config{Registerer: p.registry, Now: p.env.Now,
		Check: p.outbox.Check, PartialGroups: true})
	p.signIn, err = login.New(login.Config{
		Node: p.id.NodeID, Region: p.config.Region, Views: p.views.Source, Age: p.views.servedAge,
		Minter: session.NewMinter(keys, p.env.Now), Verifier: p.verifier, Secrets: p.member, Outbox: p.outbox,
		AuditLog: p.auditLog, Refusals: p.auditLog.refusals, Leader: leader, Grants: leader, Consents: leader,
		RenewOpen: leader.RenewOpen, RenewUndelivered: leader.RenewUndelivered,
		Requests: grants.Client{Link: p.leader.client, Views: p.views.Source}, ClientIP: proxy.ClientIP,
		Forwarding: proxy.Forwarding,
		Logger:     p.logger, Registerer: p.registry, Now: p.env.Now, ConsoleAddress: p.config.Listen.Console,
		LeaderSilence: p.leader.membership.LeaderSilence,
	})
	if err != nil {
		return err
	}

	p.addTask(stageBackground, "session keys", keys.Run)
	p.addTask(stageBackground, "live set", p.live.Run)
	p.addTask(stageBackground, "sign-ins", p.signIn.Run)
	return nil
}

// addServer creates the reverse proxy, with its certificates and health checks.
func (p *proxyRole) addServer() (err error) {
	p.issued = acme.NewServed(p.member, p.logger)
	p.certificates, err = proxy.LoadCertificates(p.config.certificateFiles(), p.issued.Certificate, p.logger)
	if err != nil {
		return err
	}

	services := service.New(service.Config{Views: p.views.Source, Logger: p.quiet, Registerer: p.registry,
		Now: p.env.Now})
	issuer := assertion.NewIssuer(assertion.Config{Node: p.id.NodeID, Secrets: p.member, Registerer: p.registry,
		Now: p.env.Now, Logger: p.quiet})
	var relay proxy.Relay
	if hub := p.network.hub; hub != nil {
		relay = hub.Relayer()
	}

	p.server, err = proxy.New(proxy.Config{
		Node: p.id.NodeID, Region: p.config.Region, Views: p.views.Source, Age: p.views.servedAge,
		Second: p.leader.isDuplicate, OldView: p.leader.membership.OldView,
		WrongClock: p.leader.membership.WrongClock,
		Verifier:   p.verifier, Services: services, Live: p.live, SignIn: p.signIn, RenewOpen: p.signIn.RenewOpen,
		Issuer: issuer, Secrets: p.member, Spool: p.auditLog.spool, Refusals: p.auditLog.refusals,
		Certificates: p.certificates, Challenge: p.issued.Challenge, KubernetesTokens: p.config.KubernetesTokens,
		DialNode: p.network.dialProxy, DialsOut: p.config.DialOut, Entrance: p.network.entrance,
		Relay: relay, DrainTimeout: time.Duration(p.config.DrainTimeout),
		ConnectWait: p.env.Patience, Tracer: p.addTracer(), Logger: p.quiet, Registerer: p.registry, Now: p.env.Now,
		ConsoleAddress: p.config.Listen.Console, LeaderSilence: p.leader.membership.LeaderSilence,
	})
	if err != nil {
		return err
	}

	p.addTask(stageBackground, "certificates", p.certificates.Run)
	p.addTask(stageBackground, "keys of platforms", services.Run)
	p.addTask(stageBackground, "probes", func(ctx context.Context) error {
		p.server.Probe(ctx, upstream.Prober{Every: p.env.ProbeEvery, Passive: p.env.PassiveProbes})
		return nil
	})
	return nil
}

// addTracer creates the tracer and adds its task. It returns nil if tracing is off. The tracer outlives the
// proxy so that it can export the spans of the last requests.
func (p *proxyRole) addTracer() *tracing.Tracer {
	if p.config.Tracing.OTLP == "" {
		return nil
	}
	t := tracing.New(p.config.Tracing, tracing.Node{Name: p.config.Name, Region: p.config.Region,
		Version: Version(), Logger: p.quiet, Registerer: p.registry})
	p.addTask(stageBackground, "tracing", t.Run)
	return t
}

// applyView terminates the open requests that a new view denies, and loads the view's certificates.
func (p *proxyRole) applyView(v *state.View) {
	p.live.Recheck(v)
	p.issued.Follow(v)
	p.certificates.Follow(v, p.id.NodeID, p.member)
}

// drain keeps serving for stop_delay, so that load balancers notice that the node is not ready, and for up to
// drain_timeout while sessions are open. It then moves users and dial-out proxies to other nodes.
func (p *proxyRole) drain(ctx context.Context) {
	defer p.stop.extend(time.Duration(p.config.DrainTimeout))()
	p.server.Leave(ctx, p.listener, time.Duration(p.config.StopDelay))
}

// serveRequests accepts requests from users on listen.proxy, and from other proxies on the mesh port. A
// dial-out proxy has no listeners, and receives requests over connections that it opens itself.
func (p *proxyRole) serveRequests(ctx context.Context) (err error) {
	if p.config.DialOut {
		p.listener = newNoListener()
		// A duplicate process must not connect, or it would take requests from the process that serves.
		p.site = reverse.NewSite(p.network.reverseNode(), p.leader.isDuplicate)
		p.addTask(stageBackground, "spare connections", p.site.Run)
	} else if p.listener, err = p.listenForUsers(ctx, "listen.proxy", p.config.Listen.Proxy); err != nil {
		return err
	}

	p.serveAsMember("proxy", func(ctx context.Context) error { return p.server.Run(ctx, p.listener) })
	p.serveAsMember("requests from other regions", func(ctx context.Context) error {
		l, err := p.network.port.Listen(peer.ProtoProxy, peer.Proxy)
		if err != nil {
			return err
		}
		return p.server.RunForNodes(ctx, l, nodeOf)
	})
	return nil
}

// serveAsMember adds a server task that starts once the node has checked whether the mesh still trusts it.
// Until then, user connections wait in the listener's backlog.
func (p *proxyRole) serveAsMember(name string, serve func(context.Context) error) {
	p.addTask(stageServing, name, func(ctx context.Context) error {
		if err := p.leader.membership.Await(ctx); err != nil {
			return err
		}
		return serve(ctx)
	})
}

// choiceWait is the timeout for a TLS handshake during which the user may have to choose a certificate.
const choiceWait = 2 * time.Minute

// serveDeviceChecks serves listen.device, where browsers present their device certificates.
func (p *proxyRole) serveDeviceChecks(ctx context.Context) error {
	if p.config.Listen.Device == "" {
		return nil
	}
	l, err := p.listenForUsers(ctx, "listen.device", p.config.Listen.Device)
	if err != nil {
		return err
	}

	s := &http.Server{
		Handler: p.sampleCertificates(p.signIn.ServeDevice), ReadTimeout: choiceWait, WriteTimeout: choiceWait,
		MaxHeaderBytes: 16 << 10,
		ErrorLog:       slog.NewLogLogger(p.logger.Handler(), slog.LevelDebug), // aborted handshakes
	}
	s.SetKeepAlivesEnabled(false) // each device check needs its own handshake
	server := drain.New(s, l)
	secure := tls.NewListener(l, &tls.Config{
		MinVersion: tls.VersionTLS12,
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			if answer := p.issued.Challenge(hello); answer != nil {
				return answer, nil
			}
			return p.deviceTLS(), nil
		},
	})

	p.serveAsMember("checks of devices", func(ctx context.Context) error {
		return server.Run(ctx, func() error { return s.Serve(secure) }, func() {}) // handlers never block
	})
	return nil
}

// sampleCertificates wraps next to collect device certificates, from which the leader learns the CRL URLs.
func (p *proxyRole) sampleCertificates(next http.HandlerFunc) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.TLS != nil && len(r.TLS.PeerCertificates) > 0 {
			p.devices.Add(p.views.Load(), r.TLS.PeerCertificates[0].Raw, p.env.Now())
		}
		next(w, r)
	}
}

// deviceTLS returns the TLS configuration of listen.device. It disables HTTP/2, because browsers reuse those
// connections for other hosts, and session resumption, which would skip the proof of the device's key.
func (p *proxyRole) deviceTLS() *tls.Config {
	c := &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: p.certificates.GetCertificate,
		NextProtos: []string{"http/1.1"}, SessionTicketsDisabled: true}
	view := p.views.Load()
	if view == nil || len(view.Config.DeviceCAs) == 0 { // without CA names, browsers offer all certificates
		return c
	}
	// Do not verify the certificate during the handshake. An error page can explain what is wrong with it, but
	// a TLS alert cannot.
	c.ClientAuth, c.ClientCAs = tls.RequestClientCert, x509.NewCertPool()
	for _, ca := range view.Config.DeviceCAs {
		c.ClientCAs.AddCert(ca.Certificate)
	}
	return c
}

// serveRedirects serves listen.http, which redirects to HTTPS and answers ACME challenges.
func (p *proxyRole) serveRedirects(ctx context.Context) error {
	if p.config.Listen.HTTP == "" {
		return nil
	}
	l, err := p.listenForUsers(ctx, "listen.http", p.config.Listen.HTTP)
	if err != nil {
		return err
	}

	s := &http.Server{Handler: p.issued.Handler(http.HandlerFunc(toHTTPS)), ReadTimeout: 10 * time.Second,
		WriteTimeout: 10 * time.Second, MaxHeaderBytes: 16 << 10}
	s.SetKeepAlivesEnabled(false) // the next request goes to the HTTPS port
	server := drain.New(s, l)
	p.addTask(stageServing, "redirects to HTTPS", func(ctx context.Context) error {
		return server.Run(ctx, func() error { return s.Serve(l) }, func() {}) // handlers never block
	})
	return nil
}

// toHTTPS redirects to the same URL over HTTPS, on the default port.
func toHTTPS(w http.ResponseWriter, r *http.Request) {
	host := r.Host
	if name, _, err := net.SplitHostPort(host); err == nil {
		host = name
		if strings.Contains(name, ":") {
			host = "[" + name + "]"
		}
	}
	if host == "" || !strings.HasPrefix(r.RequestURI, "/") {
		http.Error(w, "This address only redirects to HTTPS.", http.StatusBadRequest)
		return
	}
	http.Redirect(w, r, "https://"+host+r.RequestURI, http.StatusPermanentRedirect)
}
