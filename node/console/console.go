// Package console serves the web UI in which administrators inspect and change the mesh. Control nodes serve
// it on a separate listener (docs/decisions/0048-the-console-trusts-no-proxy.md).
//
// The console does not trust proxies: it talks to the identity provider directly, and signs sessions with the
// control node's key. Every change is a same-origin POST that becomes a call to the leader's admin API, where
// the session and its role are verified again. All pages work without JavaScript. Without a leader, they show
// this node's data and its age.
//
// Role requirements are defined in node/control, access is evaluated in node/access, and the page layout is
// in internal/page.
package console

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/net/netutil"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/accesspages"
	"github.com/iapmesh/iapmesh/node/console/internal/auditpages"
	"github.com/iapmesh/iapmesh/node/console/internal/auth"
	"github.com/iapmesh/iapmesh/node/console/internal/configpages"
	"github.com/iapmesh/iapmesh/node/console/internal/meshpages"
	"github.com/iapmesh/iapmesh/node/console/internal/session"
	"github.com/iapmesh/iapmesh/node/console/internal/userpages"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Config configures a Console. Its fields are required unless their comment says otherwise.
type Config struct {
	NodeID  string
	NodeKey ed25519.PrivateKey // signs the sessions that this node issues
	Views   views
	Age     func() (time.Duration, bool) // the view's age; false if it is unknown
	SignIns web.SignIns                  // this node's copy of the sign-ins
	Login   *login.Direct
	Leader  leader
	// TimeLeft returns a clause that says when max_staleness stops the routes, or "". It may be nil.
	TimeLeft func() string
	// Aggregator connects to a node's AuditService. The connection authenticates as this node and never carries
	// a session, because aggregators are less trusted than control nodes.
	Aggregator func(*keyring.Node) (*grpc.ClientConn, error)

	// AdminSessions calls the leader as this node. If it is nil, the CLI cannot sign in.
	AdminSessions iapmeshv1.AdminSessionServiceClient
	// ReportSignIn delivers a sign-in to the leader, or queues it if ctx is done first. It may be nil.
	ReportSignIn func(context.Context, *iapmeshv1.SignIn) error

	// Connections lists open connections by querying the proxies. If it is nil, the console asks the leader.
	Connections connectionLister
	// DialProxy connects to the NodeTrafficService of a proxy. If it is nil, pages show no traffic.
	DialProxy func(*keyring.Node) (*grpc.ClientConn, error)
	// Entry reads one record of the state. If it is nil, a key's page does not show the spread of a revocation.
	Entry func(ctx context.Context, path string) (store.Entry, error)

	AuditLog web.AuditLog
	Refusals interface {
		Record(source netip.Addr, r *audit.Record)
	}
	Certificate func(*tls.ClientHelloInfo) (*tls.Certificate, error)
	Logger      *slog.Logger
	Registerer  prometheus.Registerer
	Now         func() time.Time
}

type views interface {
	Load() *state.View
	WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error)
}

type connectionLister interface {
	ListConnections(
		context.Context, *iapmeshv1.ListConnectionsRequest,
	) (*iapmeshv1.ListConnectionsResponse, error)
}

// leader calls the current leader's admin API. leaderclient.Client implements it.
type leader interface {
	CallConn(ctx context.Context, f call) error
}

// call is an RPC to the leader. It may be retried against another control node.
type call = func(context.Context, grpc.ClientConnInterface, ...grpc.CallOption) error

// Console is the web console of one control node.
type Console struct {
	cfg     Config
	handler http.Handler
	cache   *web.Cache
}

// These limits keep unauthenticated clients from exhausting a node that is also part of the quorum.
const (
	maxConnections = 256
	maxStreams     = 32               // per connection
	readWithin     = 30 * time.Second // timeout for reading a request body
)

func sections(cfg Config) []web.Section {
	return []web.Section{meshpages.Section(), accesspages.Section(), configpages.Section(),
		userpages.Section(cfg.Connections), auditpages.Section()}
}

// New returns a Console.
func New(cfg Config) *Console {
	env := &web.Env{NodeID: cfg.NodeID, Views: cfg.Views, ViewAge: cfg.Age, SignIns: cfg.SignIns,
		TimeLeft: cfg.TimeLeft,
		Leader:   cfg.Leader, AuditLog: cfg.AuditLog, Refusals: cfg.Refusals, DialAggregator: cfg.Aggregator,
		DialProxy: cfg.DialProxy, Entry: cfg.Entry, Cache: web.NewCache(cfg.Now), Logger: cfg.Logger, Now: cfg.Now}
	signIn := auth.New(auth.Config{Env: env, NodeKey: cfg.NodeKey, Login: cfg.Login,
		AdminSessions: cfg.AdminSessions, ReportSignIn: cfg.ReportSignIn, Registerer: cfg.Registerer})

	mux := http.NewServeMux()
	signIn.Register(mux)
	web.Register(mux, signIn.Require, sections(cfg))
	mux.Handle("/", env.Handler(func(r *web.Request) {
		page.Message{Title: "This page does not exist", Button: page.Link{Text: "Open the overview", URL: "/"}}.
			Write(r.Writer, http.StatusNotFound, "not_found")
	}))

	return &Console{cfg: cfg, handler: protect(mux), cache: env.Cache}
}

// protect adds CSRF protection, and a deadline for reading request bodies.
func protect(mux http.Handler) http.Handler {
	// Applications are often on the same site as the console, so SameSite cookies do not protect against them.
	own := http.NewCrossOriginProtection()
	own.AddInsecureBypassPattern("POST " + login.PathCallback) // SAML providers post a form
	protected := own.Handler(mux)

	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength != 0 { // the server's ReadTimeout would also end event streams
			// net/http always supports read deadlines, so the error is ignored.
			_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(readWithin))
		}
		protected.ServeHTTP(w, r)
	})
}

// Run serves HTTPS on the listener until ctx is canceled.
func (c *Console) Run(ctx context.Context, l net.Listener) error {
	group, ctx := errgroup.WithContext(ctx)
	server := &http.Server{
		Handler: c.handler, BaseContext: func(net.Listener) context.Context { return ctx },
		TLSConfig:         c.tlsConfig(),
		ReadHeaderTimeout: 10 * time.Second, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 32 << 10,
		HTTP2: &http.HTTP2Config{MaxConcurrentStreams: maxStreams, MaxReceiveBufferPerConnection: 256 << 10,
			WriteByteTimeout: web.WriteTimeout},
		ErrorLog: slog.NewLogLogger(c.cfg.Logger.Handler(), slog.LevelDebug),
	}

	defer context.AfterFunc(ctx, func() { server.Close() })()
	group.Go(func() error { return c.cache.Run(ctx) })
	group.Go(func() error {
		err := server.ServeTLS(netutil.LimitListener(l, maxConnections), "", "")
		if !errors.Is(err, http.ErrServerClosed) {
			return err
		}
		return nil
	})
	return group.Wait()
}

// tlsConfig requests a client certificate while console.devices is set. The handshake only proves possession
// of the key. Package auth verifies the certificate, because a page can explain a problem and a TLS alert
// cannot.
func (c *Console) tlsConfig() *tls.Config {
	base := &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: c.cfg.Certificate,
		NextProtos: []string{"h2", "http/1.1"}}

	config := base.Clone()
	config.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		view := c.cfg.Views.Load()
		if view == nil || view.Config.Settings == nil || len(view.Config.Settings.Console.Devices) == 0 {
			return nil, nil
		}

		withClientAuth := base.Clone()
		withClientAuth.SessionTicketsDisabled = true // resumption would skip the proof of possession
		withClientAuth.ClientAuth, withClientAuth.ClientCAs = tls.RequestClientCert, x509.NewCertPool()
		for _, ca := range view.Config.DeviceCAs {
			if slices.Contains(view.Config.Settings.Console.Devices, ca.Authority.Name) {
				withClientAuth.ClientCAs.AddCert(ca.Certificate)
			}
		}
		return withClientAuth, nil
	}
	return config
}

// Session is the session of an administrator who has signed in to the console. Its fields include ID,
// Subject, Email and the current Role.
type Session session.Session

// SessionOfCall returns the console session in an incoming RPC's metadata, after verifying it against view.
// The error is Unauthenticated, or Denied if the user has no role.
func SessionOfCall(ctx context.Context, view *state.View, now time.Time) (*Session, error) {
	tokens := metadata.ValueFromIncomingContext(ctx, session.MetadataKey)
	if len(tokens) != 1 {
		return nil, fault.New(fault.Unauthenticated, "the call names no session of the console")
	}

	s, err := session.Verify(view, tokens[0], now)
	return (*Session)(s), err
}
