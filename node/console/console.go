// Package console serves the web pages on which administrators see the mesh and change it. Control nodes
// serve it, at an address of its own (docs/decisions/0048-the-console-trusts-no-proxy.md).
//
// Invariants. Nothing that a proxy has or makes opens the console: it asks the identity provider itself, and
// its sessions are signed by a control node's own key. It changes nothing itself: each change is a call of
// the administrators' API, with the session, and the leader verifies that session and its role again. Changes
// are POST requests of its own pages. Every page works without scripts. Without a leader, it shows what this
// node knows, and says how old that is.
//
// It leaves to others which role a call needs (node/control), who may open what (node/access), and how pages
// look (node/page).
package console

import (
	"context"
	"crypto/ed25519"
	"crypto/tls"
	"embed"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
	"golang.org/x/net/netutil"
	"golang.org/x/sync/errgroup"
	"golang.org/x/time/rate"
	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/internal/ratelimit"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/internal/adminsession"
	"github.com/iapmesh/iapmesh/node/login"
	"github.com/iapmesh/iapmesh/node/page"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Config configures a Console. Its fields are required unless their comment says otherwise.
type Config struct {
	NodeID  string
	NodeKey ed25519.PrivateKey // signs the sessions that begin here
	Views   views
	Age     func() (time.Duration, bool) // of the view; false if that is not known
	SignIns signIns                      // this node's copy
	Login   *login.Direct
	Leader  leader
	// Aggregator connects to the AuditService of a node. The connection speaks for this node, and never carries
	// a session: aggregators are trusted less than control nodes.
	Aggregator func(*keyring.Node) (*grpc.ClientConn, error)

	// AdminSessions calls the leader as this node. If it is nil, the CLI cannot sign in.
	AdminSessions iapmeshv1.AdminSessionServiceClient
	// ReportSignIn delivers a sign-in to the leader, or queues it if ctx ends first. It may be nil.
	ReportSignIn func(context.Context, *iapmeshv1.SignIn) error

	// Connections lists who is connected now. It needs no leader. Nil: the leader is asked.
	Connections connectionLister
	// DialProxy connects to the NodeTrafficService of a proxy. If it is nil, pages show no traffic.
	DialProxy func(*keyring.Node) (*grpc.ClientConn, error)

	AuditLog interface {
		Record(ctx context.Context, r *audit.Record) error
	}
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

// signIns knows who is and was signed in to applications; signins.SignIns does.
type signIns interface {
	ListSessions(context.Context, *iapmeshv1.ListSessionsRequest) (*iapmeshv1.ListSessionsResponse, error)
	LastSignIns(ctx context.Context) ([]*iapmeshv1.SignIn, error)
}

// leader finds the leader's API for administrators; leaderclient.Client does.
type leader interface {
	CallConn(ctx context.Context, f call) error
}

// call is one call of the leader. It may be made again, of another control node.
type call = func(context.Context, grpc.ClientConnInterface, ...grpc.CallOption) error

// Console is the web console of one control node.
type Console struct {
	cfg      Config
	handler  http.Handler
	readings *readings
	signIns  *prometheus.CounterVec

	providerAnswers providerAnswers
	tokens          adminsession.Tokens
	searched        recentPages // whose search of the audit log is recorded

	sources   ratelimit.Limiter // of steps of a sign-in
	callbacks chan struct{}     // one place for each that is being read
	uploads   chan struct{}     // the same for files
	renderers chan struct{}     // and for recordings
	exports   chan struct{}     // and for exports of the audit log
}

// Anybody can connect, and this process also votes. So what strangers can make it hold is small.
const (
	maxConnections = 256
	maxStreams     = 32 // of one connection
	maxCallbacks   = 16 // a SAML answer has up to a megabyte
	signInEvery    = time.Second
	signInBurst    = 60
	readWithin     = 30 * time.Second // for the body of a request
)

//go:embed pages
var files embed.FS

// address is one address of the console. A page that can change something gets the POST requests of its
// forms.
type address struct {
	path, template string
	show           func(*visit) (*screen, error)
	change         func(*visit) (next string, err error)
}

// addresses lists all pages.
func addresses() []address {
	return []address{
		{"/{$}", "overview", (*visit).overview, nil},
		{"/nodes", "nodes", (*visit).nodes, nil},
		{"/nodes/{node}", "node", (*visit).node, (*visit).releaseNode},
		{"/nodes/{node}/stop", "ways", (*visit).waysToStopNode, (*visit).stopNode},
		{"/access", "routes", (*visit).routes, nil},
		{"/access/route/{route}", "route", (*visit).route, nil},
		{"/access/user", "user", (*visit).user, nil},
		{requestsPath, "requests", (*visit).accessRequests, (*visit).endMembership},
		{requestsPath + "/{request}", "membership", (*visit).accessRequest, (*visit).endMembership},
		{"/access/providers", "providers", (*visit).providers, nil},
		{"/access/change", "change", (*visit).change, (*visit).applyChange},
		formAddress("/access/new", (*visit).applicationForm),
		formAddress("/access/route/{route}/grant", (*visit).grantForm),
		formAddress("/access/route/{route}/revoke", (*visit).revokeGroupForm),
		formAddress("/access/route/{route}/require", (*visit).requirementForm),
		{"/access/route/{route}/setup", "change", (*visit).routeSetup, nil},
		{resourcesPath, "change", (*visit).resourceList, nil},
		formAddress(resourcesPath+"/{kind}/{name}", (*visit).resourceEditor),
		formAddress(resourcesPath+"/{kind}/{name}/delete", (*visit).deletionForm),
		{configHistoryPath, "change", (*visit).configHistory, nil},
		formAddress(configHistoryPath+"/{revision}", (*visit).configRevision),
		{"/requests/{request}", "request", (*visit).request, nil},
		{"/requests/{request}/recording", "recording", (*visit).recording, nil},
		{"/recordings", "recordings", (*visit).recordings, nil},
		{"/sessions", "sessions", (*visit).sessions, (*visit).endSession},
		{"/sessions/block", "ways", (*visit).waysToBlock, (*visit).block},
		{"/users", "users", (*visit).userList, nil},
		{"/devices", "devices", (*visit).deviceList, (*visit).unblockDevice},
		{"/devices/block", "ways", (*visit).confirmDeviceBlock, (*visit).blockDevice},
		{"/connections", "connections", (*visit).connections, nil},
		{"/connections/{connection}/end", "ways", (*visit).waysToEndConnection, (*visit).endConnection},
		{"/keys", "keys", (*visit).keys, nil},
		{"/keys/{key}", "key", (*visit).key, (*visit).changeKey},
		{"/keys/{key}/revoke", "ways", (*visit).waysToRevokeKey, (*visit).revokeKey},
		{"/session-keys", "sessionkeys", (*visit).sessionKeys, (*visit).rotateSessionKeys},
		{"/audit", "audit", (*visit).auditLog, nil},
		{"/audit/proof", "proof", (*visit).proof, (*visit).beginProof},
	}
}

// New makes a Console.
func New(cfg Config) *Console {
	c := &Console{cfg: cfg, readings: newReadings(cfg.Now),
		sources:   ratelimit.Limiter{Rate: rate.Every(signInEvery), Burst: signInBurst},
		callbacks: make(chan struct{}, maxCallbacks), uploads: make(chan struct{}, 1),
		renderers: make(chan struct{}, maxRenderers), exports: make(chan struct{}, 1),
		signIns: promauto.With(cfg.Registerer).NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_console_sign_ins_total",
			Help: "Sign-ins of administrators at the console, by result: ok, refused (the user has no role, or is " +
				"blocked), failed.",
		}, []string{"result"})}
	for _, result := range []string{"ok", "refused", "failed"} {
		c.signIns.WithLabelValues(result)
	}
	mux := http.NewServeMux()
	for _, a := range addresses() {
		template := page.Parse(file("frame.html") + file("parts.html") + file(a.template+".html"))
		handler := c.signedIn(func(v *visit) { v.serve(a, template) })
		mux.Handle("GET "+a.path, handler)
		if a.change != nil {
			mux.Handle("POST "+a.path, handler)
		}
	}
	mux.Handle("GET "+pathSignIn, c.anybody((*visit).signInByLink))
	mux.Handle("GET "+pathReturn, c.anybody((*visit).returnToAddress))
	mux.Handle("GET "+login.PathCallback, c.anybody((*visit).finishSignIn))
	mux.Handle("POST "+login.PathCallback, c.anybody((*visit).finishSignIn))
	mux.Handle("GET /requests/{request}/recording.cast", c.signedIn((*visit).downloadRecording))
	mux.Handle("GET "+pathExport, c.signedIn((*visit).exportAuditLog))
	mux.Handle("GET "+resourcesPath+"/{kind}/{name}/download", c.signedIn((*visit).downloadResource))
	mux.Handle("POST /access/change/download", c.signedIn((*visit).downloadProposal))
	for _, method := range []string{"GET ", "POST "} {
		mux.Handle(method+adminsession.PathLogin, c.anybody((*visit).cliLogin))
		mux.Handle(method+adminsession.PathProfile, c.anybody((*visit).cliProfile))
	}
	mux.HandleFunc("GET "+page.PathScript, func(w http.ResponseWriter, _ *http.Request) { page.WriteScript(w) })
	mux.Handle("POST /sign-out", c.signedIn((*visit).signOut))
	for _, script := range []string{"audit.js", "live.js", "player.js"} {
		mux.HandleFunc("GET /"+script, func(w http.ResponseWriter, r *http.Request) {
			w.Header().Set("X-Content-Type-Options", "nosniff")
			http.ServeFileFS(w, r, files, "pages/"+script)
		})
	}
	mux.Handle("/", c.anybody(func(v *visit) {
		page.Message{Title: "This page does not exist", Button: page.Link{Text: "Open the overview", URL: "/"}}.
			Write(v.w, http.StatusNotFound, "not_found")
	}))
	// Applications are often on the same site as the console, so SameSite cookies do not keep them out.
	own := http.NewCrossOriginProtection()
	own.AddInsecureBypassPattern("POST " + login.PathCallback) // SAML providers answer with a form
	protected := own.Handler(mux)
	c.handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.ContentLength != 0 { // ReadTimeout of the server would also end streams of events
			_ = http.NewResponseController(w).SetReadDeadline(time.Now().Add(readWithin)) // our server can
		}
		protected.ServeHTTP(w, r)
	})
	return c
}

// file returns a file that is part of the program.
func file(name string) string {
	text, err := files.ReadFile("pages/" + name)
	if err != nil {
		panic(err)
	}
	return string(text)
}

// Run serves HTTPS on the listener until ctx ends.
func (c *Console) Run(ctx context.Context, l net.Listener) error {
	group, ctx := errgroup.WithContext(ctx)
	server := &http.Server{
		Handler: c.handler, BaseContext: func(net.Listener) context.Context { return ctx },
		TLSConfig:         c.tlsConfig(),
		ReadHeaderTimeout: 10 * time.Second, IdleTimeout: 2 * time.Minute, MaxHeaderBytes: 32 << 10,
		HTTP2: &http.HTTP2Config{MaxConcurrentStreams: maxStreams, MaxReceiveBufferPerConnection: 256 << 10,
			WriteByteTimeout: writeWithin},
		ErrorLog: slog.NewLogLogger(c.cfg.Logger.Handler(), slog.LevelDebug),
	}
	defer context.AfterFunc(ctx, func() { server.Close() })()
	group.Go(func() error { return c.readings.run(ctx) })
	group.Go(func() error {
		if err := server.ServeTLS(netutil.LimitListener(l, maxConnections), "", ""); !errors.Is(err,
			http.ErrServerClosed) {
			return err
		}
		return nil
	})
	return group.Wait()
}
