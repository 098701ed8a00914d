package proxy_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/spool"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/tracing"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/assertion"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/service"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

const settingsYAML = `
kind: Settings
name: mesh
issuer: https://mesh.example.com
sign_in_host: auth.example.com
sign_in_return_hosts: [auth.example.org]
---
kind: IdentityProvider
name: okta
oidc: {issuer: https://okta.example.com, client_id: iapmesh}
`

// routesYAML holds the default routes. The placeholder APP is replaced with the application's address.
const routesYAML = `---
kind: Route
name: billing
hosts: [billing.example.com, "*.apps.example.com"]
upstreams: [{url: http://APP}]
identity_providers: [okta]
allow: [{groups: [okta/finance]}]
assertion:
  headers: [Cf-Access-Jwt-Assertion]
  claim_headers: {X-Forwarded-User: user, X-Forwarded-Groups: groups, X-Acme-Subject: subject, Remote-Name: name, X-Forwarded-Email: email}
---
kind: Route
name: open
hosts: [open.example.com]
upstreams: [{url: http://APP}]
allow: [{anyone: true}]
---
kind: Route
name: api
hosts: [api.example.com]
upstreams: [{url: http://APP}]
identity_providers: [okta]
api: true
allow: [{groups: [okta/finance]}]
`

// testMesh is a fixture with a mesh state that tests can change, one proxy ("eu") with a real audit spool,
// and the application behind the proxy.
type testMesh struct {
	t        testing.TB
	now      time.Time
	at       revision.Revision
	records  keyring.Contents
	requests []store.Entry // access requests for temporary groups
	config   *resource.Configuration
	views    *views
	keys     *session.Keys
	secret   []byte // the assertion signing key, in PKCS #8 form
	live     *session.Live
	spool    *spool.Spool
	auditLog *auditLog
	signIn   *fakeSignIn
	refused  *refusals
	age      func() (time.Duration, bool)
	app      *httptest.Server
	cfg      proxy.Config
	proxy    *proxy.Proxy
	server   *httptest.Server
}

type options struct {
	routes    string       // defaults to routesYAML; settingsYAML is prepended
	app       http.Handler // defaults to the echo application
	spool     gate.Spool   // defaults to a real spool
	files     func(string, int) (spool.File, error)
	age       func() (time.Duration, bool)
	trusted   string
	ingresses string // addresses that may send forward-auth requests (Settings.ingresses)
	http2     bool
	plain     bool          // keeps no in-memory copy of audit records; for benchmarks
	wait      time.Duration // how long the proxy waits for an audit record; defaults to patience
	tracer    *tracing.Tracer
	now       func() time.Time // the clock of the proxy only
	tokens    []proxy.KubernetesToken
	far       func(*proxy.Config) // adjusts each far proxy of a farMesh
}

// patience is the timeout for anything that a test expects to happen, and for the proxy's waits on its disk
// and application. It is long because a busy machine may stall for a while.
const patience = 2 * time.Minute

func newTestMesh(t testing.TB, o options) *testMesh {
	t.Helper()
	mesh := &testMesh{
		t: t, now: time.Now(), at: revision.Revision{Epoch: 1, Index: 10}, age: o.age,
		views: &views{changed: make(chan struct{})}, signIn: &fakeSignIn{}, refused: &refusals{},
		records: keyring.Contents{
			Nodes: map[string]*keyring.Node{}, SigningKeys: map[string]*keyring.SigningKey{},
			Revocations: map[keyring.RevocationKind]map[string]*keyring.Revocation{keyring.RevokeSession: {},
				keyring.RevokeSubject: {}},
		},
	}

	if o.app == nil {
		o.app = app.NewEcho(app.Config{})
	}
	mesh.app = httptest.NewServer(o.app)
	t.Cleanup(mesh.app.Close)
	if o.routes == "" {
		o.routes = routesYAML
	}
	if o.wait == 0 {
		o.wait = patience
	}
	if mesh.age == nil {
		mesh.age = func() (time.Duration, bool) { return 10 * time.Millisecond, true }
	}

	settings := settingsYAML
	if o.trusted != "" {
		settings = strings.Replace(settings, "sign_in_host", "trusted_proxies: ["+o.trusted+"]\nsign_in_host", 1)
	}
	if o.ingresses != "" {
		settings = strings.Replace(settings, "sign_in_host", "ingresses: ["+o.ingresses+"]\nsign_in_host", 1)
	}

	mesh.live = session.NewLive(session.LiveConfig{Node: "eu", Redecide: 50 * time.Millisecond})
	mesh.apply(settings + o.routes)
	mesh.join()
	mesh.addAssertionKey()
	if o.spool == nil {
		mesh.spool = mesh.runSpool(o.files)
		mesh.auditLog = &auditLog{Spool: mesh.spool, plain: o.plain}
		o.spool = mesh.auditLog
		t.Cleanup(func() { mesh.auditLog.checkCauses(t) })
	}
	mesh.run(mesh.live.Run)

	var err error
	mesh.cfg = proxy.Config{
		Node: "eu", Region: "eu-west", Views: mesh.views, Age: func() (time.Duration, bool) { return mesh.age() },
		Verifier: session.NewVerifier(session.Config{}), Services: service.New(service.Config{}), Live: mesh.live, RecordWait: o.wait, ConnectWait: patience,
		Issuer: assertion.NewIssuer(assertion.Config{Node: "eu", Secrets: mesh}), Spool: o.spool, Refusals: mesh.refused,
		SignIn: mesh.signIn, Secrets: mesh, Tracer: o.tracer, Now: o.now, KubernetesTokens: o.tokens,
	}
	if mesh.proxy, err = proxy.New(mesh.cfg); err != nil {
		t.Fatal(err)
	}

	mesh.server = httptest.NewUnstartedServer(mesh.proxy)
	mesh.server.Config.DisableGeneralOptionsHandler = true // as Run does
	if o.http2 {
		mesh.server.EnableHTTP2 = true
		mesh.server.StartTLS()
	} else {
		mesh.server.Start()
	}
	t.Cleanup(mesh.server.Close)
	if o.http2 {
		mesh.connect()
	}
	return mesh
}

// connect opens the HTTP/2 connection that the test's requests share, retrying if necessary. The server
// closes a connection whose first frame takes two seconds, which can happen on a busy machine and would
// fail one of the test's requests.
func (mesh *testMesh) connect() {
	mesh.t.Helper()
	var err error
	for range 10 {
		var res *http.Response
		if res, err = mesh.server.Client().Transport.RoundTrip(mesh.request(http.MethodGet, "nothing.example.com",
			"/", nil)); err == nil {
			res.Body.Close()
			return
		}
	}
	mesh.t.Fatal(err)
}

// run runs f in the background until the test ends.
func (mesh *testMesh) run(f func(context.Context) error) {
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- f(ctx) }()
	mesh.t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			mesh.t.Logf("a background task returned an error: %v", err)
		}
	})
}

func (mesh *testMesh) runSpool(files func(string, int) (spool.File, error)) *spool.Spool {
	mesh.t.Helper()
	s, err := spool.Open(spool.Config{
		Dir: mesh.t.TempDir(), Node: "eu", Region: "eu-west", Mesh: "m", SegmentBytes: 512 << 10, OpenFile: files,
		Signer: audit.SignWith(ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))),
	})
	if err != nil {
		mesh.t.Fatal(err)
	}
	mesh.run(s.Run)
	return s
}

// commit applies change to a copy of the keyring contents and publishes the result as the next view.
func (mesh *testMesh) commit(change func(c *keyring.Contents)) *state.View {
	v := mesh.next(change)
	mesh.publish(v)
	return v
}

func (mesh *testMesh) next(change func(c *keyring.Contents)) *state.View {
	mesh.at.Index++
	c := mesh.records
	c.Nodes, c.SigningKeys = maps.Clone(c.Nodes), maps.Clone(c.SigningKeys)
	c.Revocations = map[keyring.RevocationKind]map[string]*keyring.Revocation{
		keyring.RevokeSession: maps.Clone(c.Revocations[keyring.RevokeSession]),
		keyring.RevokeSubject: maps.Clone(c.Revocations[keyring.RevokeSubject]),
	}
	change(&c)
	mesh.records = c

	v := &state.View{Revision: mesh.at}
	if len(mesh.requests) > 0 {
		v, _ = state.Build(mesh.requests, mesh.at) // Build skips entries that it cannot decode
	}
	v.Keyring, v.Config = keyring.NewSnapshot(mesh.at, c), mesh.config
	return v
}

func (mesh *testMesh) publish(v *state.View) {
	mesh.views.set(v)
	mesh.live.Recheck(v)
}

func (mesh *testMesh) apply(yaml string) *state.View {
	mesh.t.Helper()
	address := mesh.app.Listener.Addr().String()
	_, port, _ := strings.Cut(address, ":")
	docs, err := resource.Parse("mesh.yaml", // the colons keep the placeholders from matching inside random keys
		[]byte(strings.NewReplacer("://APP", "://"+address, ":PORT", ":"+port).Replace(yaml)))
	if err != nil {
		mesh.t.Fatal(err)
	}
	if mesh.config, err = resource.Compile(docs, []string{"eu-west"}); err != nil {
		mesh.t.Fatal(err)
	}
	return mesh.commit(func(*keyring.Contents) {})
}

// join adds the node and its first session key.
func (mesh *testMesh) join() {
	mesh.t.Helper()
	public, private, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		mesh.t.Fatal(err)
	}

	node := &keyring.Node{
		ID: "eu", Name: "eu", Region: "eu-west", Roles: []keyring.Role{keyring.RoleProxy}, PublicKey: public,
		ProvisioningKey: "key-of-eu", State: keyring.NodeActive,
	}
	record, err := keyring.AnnounceSessionKey(*node, public, mesh.records.SigningKeys, mesh.now)
	if err != nil {
		mesh.t.Fatal(err)
	}

	mesh.commit(func(c *keyring.Contents) {
		c.Nodes["eu"] = node
		record.Revision = mesh.at
		c.SigningKeys[record.KID] = &record
	})

	if mesh.keys, err = session.OpenKeys(session.KeysConfig{Node: "eu", Dir: mesh.t.TempDir(),
		Sealer: sealer{}}); err != nil {
		mesh.t.Fatal(err)
	}
	if err := mesh.keys.Add(private, mesh.at); err != nil {
		mesh.t.Fatal(err)
	}
}

func (mesh *testMesh) addAssertionKey() {
	mesh.t.Helper()
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		mesh.t.Fatal(err)
	}
	public, err := x509.MarshalPKIXPublicKey(private.Public())
	if err != nil {
		mesh.t.Fatal(err)
	}
	if mesh.secret, err = x509.MarshalPKCS8PrivateKey(private); err != nil {
		mesh.t.Fatal(err)
	}

	mesh.commit(func(c *keyring.Contents) {
		c.SigningKeys["a1"] = &keyring.SigningKey{
			KID: "a1", Kind: keyring.SigningAssertion, Region: "eu-west", PublicKey: public,
			State: keyring.SigningActive, Revision: mesh.at,
		}
	})
}

// Open implements assertion.Secrets.
func (mesh *testMesh) Open(s *keyring.Snapshot, group, name string) ([]byte, error) {
	if name == keyring.SecretAffinity { // a different secret per group, so that no proxy can depend on another's
		return []byte(group), nil
	}
	secret := s.Secrets[group+"/"+name]
	if !keyring.IsUserSecret(name) && (secret == nil || secret.Ciphertext == nil) {
		return mesh.secret, nil
	}
	if secret == nil {
		return nil, fault.New(fault.NotFound, "there is no secret %s", name)
	}
	return secret.Ciphertext, nil
}

// signInAs mints a session and returns its cookie and id.
func (mesh *testMesh) signInAs(groups ...string) (*http.Cookie, string) {
	mesh.t.Helper()
	who := identity.Identity{Subject: "okta/00u1", Email: "ana@example.com", Name: "Ana", Groups: groups,
		AuthTime: mesh.now}
	token, s, err := session.NewMinter(mesh.keys, nil).Mint(mesh.views.Load(), session.Grant{Identity: who})
	if err != nil {
		mesh.t.Fatal(err)
	}
	return &http.Cookie{Name: session.CookieName, Value: token}, s.ID
}

func (mesh *testMesh) ana() *http.Cookie {
	c, _ := mesh.signInAs("okta/finance", "okta/staff")
	return c
}

func (mesh *testMesh) revoke(sid string) {
	mesh.commit(func(c *keyring.Contents) {
		c.Revocations[keyring.RevokeSession][sid] = &keyring.Revocation{Kind: keyring.RevokeSession, Value: sid,
			Revision: mesh.at}
	})
}

// request returns a request to the proxy, without sending it. The target is used verbatim.
func (mesh *testMesh) request(method, host, target string, cookie *http.Cookie) *http.Request {
	mesh.t.Helper()
	r, err := http.NewRequestWithContext(mesh.t.Context(), method, mesh.server.URL, nil)
	if err != nil {
		mesh.t.Fatal(err)
	}
	r.URL.Opaque, r.Host = target, host
	if cookie != nil {
		r.AddCookie(cookie)
	}
	return r
}

type response struct {
	*http.Response
	body string
}

func (mesh *testMesh) do(r *http.Request) response {
	mesh.t.Helper()
	res, err := mesh.server.Client().Transport.RoundTrip(r)
	if err != nil {
		mesh.t.Fatal(err)
	}
	defer res.Body.Close()
	body, err := io.ReadAll(res.Body)
	if err != nil {
		mesh.t.Fatal(err)
	}
	return response{res, string(body)}
}

func (mesh *testMesh) get(host, target string, cookie *http.Cookie) response {
	mesh.t.Helper()
	return mesh.do(mesh.request(http.MethodGet, host, target, cookie))
}

// echo decodes the echo application's response, which describes the request that the application received.
func (r response) echo(t testing.TB) app.Echo {
	t.Helper()
	var e app.Echo
	if err := json.Unmarshal([]byte(r.body), &e); err != nil || r.StatusCode != http.StatusOK {
		t.Fatalf("response = %d %s (decode error %v), want 200 with the echo application's JSON", r.StatusCode, r.body, err)
	}
	return e
}

func (r response) code() string { return r.Header.Get("X-Iapmesh-Response") }

// awaitRecords waits until there are at least n audit records of the given kind, and returns all of them.
// The single record of a short request counts as both a decision and an outcome.
func (mesh *testMesh) awaitRecords(kind audit.Kind, n int) []audit.Record {
	mesh.t.Helper()
	var found []audit.Record
	waittest.Eventually(mesh.t, fmt.Sprintf("%d records of kind %s", n, kind), func() bool {
		mesh.auditLog.mu.Lock()
		defer mesh.auditLog.mu.Unlock()
		found = nil
		for _, r := range mesh.auditLog.records {
			if r.Kind == kind || kind == audit.KindOutcome && r.Status != 0 {
				found = append(found, r)
			}
		}
		return len(found) >= n
	})
	return found
}
