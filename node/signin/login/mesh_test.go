package login_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/login"
	"github.com/iapmesh/iapmesh/node/signin/login/internal/accessrequest"
	"github.com/iapmesh/iapmesh/node/signin/outbox"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/policy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/samltest"
)

const (
	clientSecret = "a secret/with+signs:"
	ana          = "ana@example.com"
	mallory      = "mallory@example.com"
	handoffPath  = "/.iapmesh/handoff"
	callbackPath = "/.iapmesh/callback"
)

// testMesh is an in-process mesh with one proxy in each of two regions. The proxies share one state, two
// identity providers and an adjustable clock.
type testMesh struct {
	t            testing.TB
	authority    *ca.Authority
	idps         map[string]*provider // keyed by name: dev and other
	regions      map[string]*region   // keyed by name: eu and us
	clock        atomic.Int64         // seconds added to the current time
	stopped      atomic.Pointer[time.Time]
	leaderLostAt atomic.Pointer[time.Time] // if nil, the age of the view is unknown
	views        *views
	contents     keyring.Contents
	at           revision.Revision
	config       *resource.Configuration
	auditLog     *auditLog
	failures     *failures
	leader       *fakeLeader

	leanTokens bool // applies to the next provider that is started; see idp.Config
}

type region struct {
	log      *logBuffer // log output at level info and above
	name     string
	server   *httptest.Server
	handler  http.Handler
	minter   *session.Minter
	login    *login.Login
	outbox   *outbox.Outbox
	secrets  seal.Member
	registry *prometheus.Registry
}

type provider struct {
	*idp.Provider
	server      *httptest.Server
	down        atomic.Bool
	tokenStatus atomic.Int32 // if not 0, the token endpoint responds with this status
}

// views holds the newest view, as a state.Source does.
type views struct{ newest atomic.Pointer[state.View] }

func (v *views) Load() *state.View { return v.newest.Load() }

func (v *views) WaitRevision(ctx context.Context, at revision.Revision) (*state.View, error) {
	if view := v.Load(); !view.Revision.Before(at) {
		return view, nil
	}
	<-ctx.Done()
	return nil, ctx.Err()
}

// auditLog keeps records in memory. While full is set, it fails like a full disk.
type auditLog struct {
	mu      sync.Mutex
	records []audit.Record
	full    atomic.Bool
}

func (t *auditLog) Record(_ context.Context, r *audit.Record) error {
	if t.full.Load() {
		return fault.New(fault.Exhausted, "audit spool is full")
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.records = append(t.records, *r)
	return nil
}

func (t *auditLog) all() []audit.Record {
	t.mu.Lock()
	defer t.mu.Unlock()
	return append([]audit.Record(nil), t.records...)
}

// failures collects the audit records of failed sign-ins.
type failures struct{ auditLog }

func (f *failures) Record(_ netip.Addr, r *audit.Record) {
	_ = f.auditLog.Record(context.Background(), r)
}

// fakeLeader plays the leader: it stores and renews sign-ins and revokes sessions in the mesh's state. It
// can also simulate an unavailable leader.
type fakeLeader struct {
	mesh             *testMesh
	reports          http.Handler // handles requests from identity providers; if nil, they fail as if there were no leader
	endedByProviders []string     // the providers that ended sessions
	endedSessions    []signins.Who
	noLeader         atomic.Bool
	kept             chan *iapmeshv1.SignIn           // receives the sign-ins that a running Login delivers
	signIn           atomic.Pointer[iapmeshv1.SignIn] // the sign-in that RenewSession renews; if nil, the leader is unavailable
	late             atomic.Int32                     // number of renewals to reject before the leader knows about signIn

	beforeRenewal func(context.Context) error // can delay or fail RenewSession; may be nil
	undelivered   error                       // the error that RenewUndelivered returns; defaults to signins.ErrOver
	elsewhere     bool                        // the result of BelongElsewhere
}

func (e *fakeLeader) EndSession(_ context.Context, id, _, _ string) error {
	if e.noLeader.Load() {
		return fault.New(fault.Unavailable, "no leader")
	}
	e.mesh.revoke(keyring.RevokeSession, id, false)
	return nil
}

func (e *fakeLeader) KeepSignIn(_ context.Context, in *iapmeshv1.SignIn) error {
	e.kept <- in
	return nil
}

func (e *fakeLeader) Users(context.Context, string, ...string) ([]string, error) { return nil, nil }

func (e *fakeLeader) RenewSession(ctx context.Context, _, _, _ string) (*iapmeshv1.RenewSessionResponse, error) {
	if e.beforeRenewal != nil {
		if err := e.beforeRenewal(ctx); err != nil {
			return nil, err
		}
	}
	in := e.signIn.Load()
	if in == nil {
		return nil, fault.New(fault.Unavailable, "no leader")
	}
	if e.late.Load() > 0 && e.late.Add(-1) >= 0 {
		return nil, signins.ErrOver
	}
	return &iapmeshv1.RenewSessionResponse{Identity: in.Identity, Revision: in.Revision, SignedInAt: in.SignedInAt,
		CheckedAt: state.Stamp(e.mesh.now()), NodeId: "eu"}, nil
}

func (e *fakeLeader) ServeProvider(ctx context.Context, req *iapmeshv1.ServeProviderRequest) (
	*iapmeshv1.ServeProviderResponse, error,
) {
	if e.reports == nil {
		return nil, fault.New(fault.Unavailable, "no leader")
	}
	r := httptest.NewRequestWithContext(ctx, req.Method, req.Uri, bytes.NewReader(req.Body))
	for name, value := range req.Header {
		r.Header.Set(name, value)
	}
	w := httptest.NewRecorder()
	e.reports.ServeHTTP(w, r)
	resp := &iapmeshv1.ServeProviderResponse{Status: uint32(w.Code), Body: w.Body.Bytes(), Header: map[string]string{}}
	for name := range w.Header() {
		resp.Header[name] = w.Header().Get(name)
	}
	return resp, nil
}

func (*fakeLeader) EndLateSignIns(context.Context, string, ...string) error { return nil }

// EndSessions records a provider's request to end sessions.
func (e *fakeLeader) EndSessions(_ context.Context, provider string, who signins.Who, _ string) error {
	e.endedByProviders = append(e.endedByProviders, provider)
	e.endedSessions = append(e.endedSessions, who)
	return nil
}

func newTestMesh(t testing.TB) *testMesh {
	t.Helper()
	mesh := &testMesh{
		t: t, idps: map[string]*provider{}, regions: map[string]*region{}, views: &views{}, auditLog: &auditLog{},
		failures: &failures{},
		at:       revision.Revision{Epoch: 1, Index: 10},
		contents: keyring.Contents{
			Nodes: map[string]*keyring.Node{}, SigningKeys: map[string]*keyring.SigningKey{},
			Groups: map[string]*keyring.RecipientGroup{}, Secrets: map[string]*keyring.Secret{},
			Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSession: {},
				keyring.RevokeSubject: {}},
		},
	}

	mesh.leader = &fakeLeader{mesh: mesh, kept: make(chan *iapmeshv1.SignIn, 10)}
	var err error
	if mesh.authority, err = ca.Open(t.TempDir()); err != nil {
		t.Fatal(err)
	}

	members, keys := map[string][]byte{}, map[string]seal.SealingKey{}
	for _, name := range []string{"eu", "us"} {
		key, err := seal.GenerateSealingKey()
		if err != nil {
			t.Fatal(err)
		}
		keys[name], members[name] = key, key.PublicKey()
		r := &region{name: name, registry: prometheus.NewRegistry(), log: &logBuffer{}}
		r.server = mesh.serve(http.HandlerFunc(func(rw http.ResponseWriter,
			req *http.Request) {
			r.handler.ServeHTTP(rw, req)
		}))
		mesh.regions[name] = r
	}

	for _, name := range []string{"dev", "other"} {
		mesh.startProvider(name)
	}
	mesh.sealSecrets(members)
	mesh.apply(mesh.yaml())
	for name, r := range mesh.regions {
		mesh.join(r, seal.Member{Node: name, Key: keys[name]}, "")
	}
	return mesh
}

func (mesh *testMesh) serve(h http.Handler) *httptest.Server {
	mesh.t.Helper()
	leaf, err := mesh.authority.Leaf("auth.localhost", "billing.localhost", "wiki.localhost", "auth.mesh.localhost",
		"billing.mesh.localhost", "wiki.mesh.localhost", "auth.shop.localhost", "billing.shop.localhost",
		"wiki.shop.localhost", "auth.docs.localhost", "wiki.docs.localhost", "127.0.0.1")
	if err != nil {
		mesh.t.Fatal(err)
	}
	s := httptest.NewUnstartedServer(h)
	s.TLS = &tls.Config{Certificates: []tls.Certificate{leaf}}
	s.StartTLS()
	mesh.t.Cleanup(s.Close)
	return s
}

func (mesh *testMesh) startProvider(name string, users ...idp.User) {
	mesh.t.Helper()
	p := &provider{}
	var handler atomic.Pointer[http.Handler]
	p.server = mesh.serve(http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		if p.down.Load() {
			panic(http.ErrAbortHandler)
		}
		if status := p.tokenStatus.Load(); status != 0 && r.Method == http.MethodPost {
			rw.WriteHeader(int(status))
			return
		}
		(*handler.Load()).ServeHTTP(rw, r)
	}))

	began := time.Now()
	config := idp.Config{
		Issuer: p.server.URL, Users: users, ClientID: "iapmesh", ClientSecret: clientSecret,
		LeanTokens: mesh.leanTokens,
		// Freeze the provider's clock so that its one-minute authorization codes do not expire on a busy machine.
		Now: func() time.Time { return began },
	}
	for name := range mesh.regions {
		config.RedirectURIs = append(config.RedirectURIs, mesh.url(name, "auth", callbackPath))
		config.PostLogoutRedirectURIs = append(config.PostLogoutRedirectURIs,
			mesh.url(name, "auth", signOutPath+"/complete"))
	}

	var err error
	if p.Provider, err = idp.New(config); err != nil {
		mesh.t.Fatal(err)
	}
	h := p.Handler()
	handler.Store(&h)
	mesh.idps[name] = p
}

func (mesh *testMesh) yaml() string {
	indented := func(name string) string {
		return fmt.Sprintf(
			"\n---\nkind: IdentityProvider\nname: %s\noidc:\n  issuer: %s\n  client_id: iapmesh\n  client_secret: "+
				"{secret: %s-client}\n  scopes: [openid, email, profile, groups]\n  ca: |\n    %s\n",
			name, mesh.idps[name].server.URL, name, strings.ReplaceAll(strings.TrimSpace(string(mesh.authority.CertPEM())),
				"\n", "\n    "))
	}
	return `
kind: Settings
name: mesh
issuer: https://mesh.example.com
sign_in_host: auth.localhost
regions: [eu, us]` + indented("dev") + indented("other") + `
---
kind: Route
name: billing
hosts: [billing.localhost]
upstreams: [{url: http://10.0.0.5:8080}]
identity_providers: [dev]
allow: [{groups: [dev/engineering]}]
---
kind: Route
name: orders
hosts: [db.localhost]
upstreams: [{url: tcp://10.0.0.7:5432}]
identity_providers: [dev]
allow: [{authenticated: true}]
---
kind: Route
name: wiki
hosts: [wiki.localhost, "*.docs.localhost"]
upstreams: [{url: http://10.0.0.6:8080}]
identity_providers: [other, dev]
allow: [{groups: [dev/finance]}]
---
kind: Route
name: public
hosts: [billing.localhost]
path: /public
upstreams: [{url: http://10.0.0.6:8080}]
`
}

func (mesh *testMesh) sealSecrets(members map[string][]byte) {
	mesh.t.Helper()
	now := time.Now()
	a, key, err := seal.NewRecipientGroup(keyring.GroupProxies, members, now)
	if err != nil {
		mesh.t.Fatal(err)
	}

	handoff := make([]byte, 32)
	_, _ = rand.Read(handoff)
	mesh.contents.Groups[a.Name] = &a
	for name, value := range map[string][]byte{
		keyring.SecretHandoff:              handoff,
		keyring.UserSecret("dev-client"):   []byte(clientSecret + "\n"), // with a trailing newline, as an editor would save it
		keyring.UserSecret("other-client"): []byte(clientSecret),
		keyring.SecretSAML:                 samltest.Key(),
	} {
		s, err := seal.NewSecret(key, name, value, now)
		if err != nil {
			mesh.t.Fatal(err)
		}
		mesh.contents.Secrets[a.Name+"/"+name] = &s
	}
}

// commit applies change to a copy of the keyring contents and publishes the result as the next view.
func (mesh *testMesh) commit(change func(c *keyring.Contents)) {
	mesh.at.Index++
	c := mesh.contents
	c.Nodes, c.SigningKeys = maps.Clone(c.Nodes), maps.Clone(c.SigningKeys)
	c.Revocations = map[keyring.RevocationKind]map[string]*keyring.Revocation{
		keyring.RevokeSession: maps.Clone(c.Revocations[keyring.RevokeSession]),
		keyring.RevokeSubject: maps.Clone(c.Revocations[keyring.RevokeSubject]),
	}

	change(&c)
	mesh.contents = c
	mesh.views.newest.Store(&state.View{Revision: mesh.at, Keyring: keyring.NewSnapshot(mesh.at, c), Config: mesh.config})
}

func (mesh *testMesh) revoke(kind keyring.RevocationKind, value string, block bool) {
	mesh.commit(func(c *keyring.Contents) {
		c.Revocations[kind][value] = &keyring.Revocation{Kind: kind, Value: value, Block: block, Revision: mesh.at}
	})
}

func (mesh *testMesh) apply(yaml string) {
	mesh.t.Helper()
	docs, err := resource.Parse("mesh.yaml", []byte(yaml))
	if err != nil {
		mesh.t.Fatal(err)
	}
	if mesh.config, err = resource.Compile(docs, nil); err != nil {
		mesh.t.Fatal(err)
	}
	mesh.commit(func(*keyring.Contents) {})
}

func (mesh *testMesh) join(r *region, secrets seal.Member, selector string) {
	mesh.t.Helper()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		mesh.t.Fatal(err)
	}

	node := &keyring.Node{
		ID: r.name, Name: r.name, Region: r.name, Roles: []keyring.Role{keyring.RoleProxy}, RouteSelector: selector,
		PublicKey: public, ProvisioningKey: "key-of-" + r.name, State: keyring.NodeActive,
	}
	record, err := keyring.AnnounceSessionKey(*node, public, mesh.contents.SigningKeys, mesh.now())
	if err != nil {
		mesh.t.Fatal(err)
	}

	mesh.commit(func(c *keyring.Contents) {
		c.Nodes[r.name] = node
		record.Revision = mesh.at
		c.SigningKeys[record.KID] = &record
	})

	dir := mesh.t.TempDir()
	sealer, err := seal.Create(mesh.t.Context(), dir, []string{seal.KeyFileURL("disk.key")})
	if err != nil {
		mesh.t.Fatal(err)
	}
	keys, err := session.OpenKeys(session.KeysConfig{Node: r.name, Dir: dir + "/session-keys", Sealer: sealer,
		Now: mesh.now})
	if err != nil {
		mesh.t.Fatal(err)
	}
	if err := keys.Add(private, mesh.at); err != nil {
		mesh.t.Fatal(err)
	}

	box, err := outbox.Open(outbox.Config{Leader: mesh.leader, Now: mesh.now})
	if err != nil {
		mesh.t.Fatal(err)
	}
	verifier := session.NewVerifier(session.Config{Now: mesh.now, Check: box.Check})
	r.minter, r.secrets = session.NewMinter(keys, mesh.now), secrets
	r.login, err = login.New(login.Config{
		Node: r.name, Region: r.name, Views: mesh.views, Minter: r.minter, Verifier: verifier, Secrets: secrets,
		AuditLog: mesh.auditLog, Refusals: mesh.failures, Leader: mesh.leader, Outbox: box, Now: mesh.now,
		Registerer: r.registry, Logger: slog.New(slog.NewTextHandler(r.log, nil)),
		RenewOpen: func(ctx context.Context, id, host string) (*iapmeshv1.RenewSessionResponse, error) {
			return mesh.leader.RenewSession(ctx, id, host, "")
		},
		RenewUndelivered: func(context.Context, *iapmeshv1.RenewSessionRequest) (*iapmeshv1.RenewSessionResponse, error) {
			return nil, cmp.Or(mesh.leader.undelivered, signins.ErrOver)
		},
		Grants: mesh.leader, Documents: mesh.user().Client, Age: mesh.viewAge,
		Requests: struct{ accessrequest.Leader }{}, // lets pages offer groups; no test here submits a request
	})
	if err != nil {
		mesh.t.Fatal(err)
	}

	r.outbox = box
	r.login.Patient()
	r.handler = mesh.application(r, verifier)
}

// application stands in for node/proxy and an upstream. It starts a sign-in if the request has no session,
// and otherwise responds with the user's identity.
func (mesh *testMesh) application(r *region, verifier *session.Verifier) http.Handler {
	return http.HandlerFunc(func(rw http.ResponseWriter, req *http.Request) {
		view := mesh.views.Load()
		host, _, _ := net.SplitHostPort(req.Host)
		if strings.HasPrefix(req.URL.Path, "/.iapmesh/") || view.Config.Settings.ForSignIn(host) {
			r.login.ServeHTTP(rw, req)
			return
		}

		route := view.Config.Match(host, req.URL.Path)
		if route == nil {
			http.NotFound(rw, req)
			return
		}

		s, err := verifier.Verify(view, route, session.ReadCookie(req))
		if err == nil {
			err = s.On(host)
		}
		if err != nil {
			r.login.Begin(rw, req, view, route)
			return
		}

		decision := view.Config.Policy.Decide(&policy.Request{
			Principal: s.Identity, Route: route.Name, Method: req.Method, Host: host, Path: req.URL.Path,
			SourceIP: netip.MustParseAddr("127.0.0.1"), Region: r.name, Now: mesh.now(),
		})

		rw.Header().Set("Groups-Cause", s.Identity.GroupsCause)
		_ = json.NewEncoder(rw).Encode(identityEcho{
			s.Identity.Subject, s.Identity.Email, s.Identity.Groups, s.ID, s.MintingNode, req.URL.RequestURI(),
			decision.Allow, s.Identity.GroupsUnknown, s.Identity.Claims,
		})
	})
}

// identityEcho is the test application's response, which describes the signed-in user.
type identityEcho struct {
	Subject, Email string
	Groups         []string
	Session, Node  string
	URI            string
	Allowed        bool // the policy decision; the application responds even if it is false
	GroupsUnknown  bool
	Claims         map[string]string
}

func (mesh *testMesh) now() time.Time {
	now := time.Now()
	if at := mesh.stopped.Load(); at != nil {
		now = *at
	}
	return now.Add(time.Duration(mesh.clock.Load()) * time.Second)
}

// stopClock freezes the mesh's time, so that it advances only through mesh.clock. The development identity
// providers are not affected.
func (mesh *testMesh) stopClock() {
	now := time.Now()
	mesh.stopped.Store(&now)
}

func (mesh *testMesh) port(region string) string {
	_, port, _ := net.SplitHostPort(mesh.regions[region].server.Listener.Addr().String())
	return port
}

// address returns the parsed URL of host and path in the eu region.
func (mesh *testMesh) address(host, path string) *url.URL {
	mesh.t.Helper()
	u, err := url.Parse(mesh.url("eu", host, path))
	if err != nil {
		mesh.t.Fatal(err)
	}
	return u
}

func (mesh *testMesh) url(region, host, path string) string {
	return "https://" + host + ".localhost:" + mesh.port(region) + path
}

func (mesh *testMesh) password(username string) string {
	for _, u := range mesh.idps["dev"].Users() {
		if u.Username == username {
			return u.Password
		}
	}
	mesh.t.Fatalf("the provider dev has no user %s", username)
	return ""
}
