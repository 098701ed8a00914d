package e2e_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/mesh"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/keyring"
)

const (
	shortestRecheck = time.Minute
	protectedFile   = "/files/salaries.pdf"
)

// TestOffboardingSurvivesRestartAndPowerCut runs three regions behind a caching nginx, and PostgreSQL
// behind PgBouncer. One user is disabled at the identity provider while idle, and another is blocked in the
// middle of a statement. Neither user regains access after a leader restart or a power cut, while a third
// user is still served.
func TestOffboardingSurvivesRestartAndPowerCut(t *testing.T) {
	t.Parallel()
	nginx, postgres := program(t, "/usr/sbin/nginx", "debian"), debianPostgres(t)
	program(t, "/usr/sbin/pgbouncer", "debian")
	if !harness.WithOwnDisks(t) {
		return
	}
	s := startOffboardingStory(t, nginx, postgres)

	// Once the leader refuses a renewal, the sign-in is over for good, so each outage needs its own unused
	// sign-in.
	idleUntilRestart, idleUntilPowerCut := s.user("user-000"), s.user("user-000")
	s.nodes.Accounts.Disable(idleUntilRestart.person.Username)
	overdue := time.After(shortestRecheck + keyring.Skew) // proxies accept a token for Skew after it expires
	blocked, active := s.user("user-001"), s.user("user-002")
	s.keepsWorking(active)
	<-overdue

	s.blocksDuringStatement(blocked)
	s.servesOnly(active, blocked)

	t.Log("the leader restarts")
	leader := s.leader()
	leader.Stop()
	s.getsNothing(refusedOrPostponed, idleUntilRestart)
	harness.PowerOn(leader)
	s.nodes.IsHealthy()
	s.servesOnly(active, blocked, idleUntilRestart)

	t.Log("the power fails, and the database's region returns without a quorum")
	harness.CutPower(s.nodes.Nodes...)
	harness.PowerOn(s.nodes.Named("ctl-us"), s.nodes.Named("px-us"))
	s.servesOnly(active, blocked)
	s.getsNothing(refusedOrPostponed, idleUntilRestart, idleUntilPowerCut)

	t.Log("the other regions return")
	harness.PowerOn(s.nodes.Named("ctl-eu"), s.nodes.Named("ctl-ap"))
	s.nodes.IsHealthy()
	s.servesOnly(active, blocked, idleUntilRestart, idleUntilPowerCut)
	s.nodes.VerifiesAuditLog()
}

// offboardingStory is a postgresStory whose users reach the nodes through nginx.
type offboardingStory struct {
	*postgresStory
	nodes *harness.MixedMesh
	cache harness.Region // nginx
}

func startOffboardingStory(t *testing.T, nginx, postgres string) *offboardingStory {
	t.Helper()
	s := &offboardingStory{postgresStory: &postgresStory{databaseStory: newDatabaseStory(t, postgres)}}
	s.startServer()
	s.nodes = harness.StartMeshOnDisks(t, "")
	s.awaitServer()
	s.sql("CREATE ROLE owner LOGIN PASSWORD '" + s.password + "'; CREATE TABLE orders AS SELECT 1 AS id; " +
		"GRANT ALL ON orders TO owner")
	s.port = s.startPgBouncer("transaction")

	// To users, the mesh looks like a development mesh with one address.
	s.mesh = &harness.DevMesh{CommandLine: s.nodes.CommandLine, Roots: s.nodes.CA.Pool(),
		Description: &mesh.Description{
			CAFile:  s.nodes.Write("ca.pem", string(s.nodes.CA.CertPEM())),
			Regions: []mesh.Region{{Name: "eu-west", Proxy: "127.0.0.1:443"}},
		}}
	for i := range 3 {
		s.mesh.Provider.Users = append(s.mesh.Provider.Users, dev.User{
			Username: harness.UserName(i) + "@example.com", Subject: harness.UserName(i), Password: harness.UserSecret})
	}
	s.cache = s.mesh.In("eu-west")

	s.addRoutes()
	s.startCache(nginx)
	return s
}

// addRoutes adds the database, and an application that allows shared caches to store its files.
func (s *offboardingStory) addRoutes() {
	s.t.Helper()
	files := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Cache-Control", "public, max-age=3600")
		w.Header().Set("X-Accel-Expires", "3600")
		fmt.Fprint(w, "contents of ", r.URL.Path)
	}))
	s.t.Cleanup(files.Close)

	m := s.nodes
	settings := fmt.Sprintf("session: {recheck: %s}\ntrusted_proxies: [127.0.0.0/8]\nregions:", shortestRecheck)
	config := strings.Replace(m.Configuration(), "regions:", settings, 1) + fmt.Sprintf(`---
{kind: Route, name: public, hosts: [%[1]s], path: /public, upstreams: [{url: '%[2]s'}], allow: [{anyone: true}]}
---
{kind: Route, name: files, hosts: [%[1]s], path: /files, upstreams: [{url: '%[2]s'}],
 identity_providers: [dev], allow: [{groups: [dev/staff]}]}
---
{kind: Route, name: orders, hosts: [%s], upstreams: [{url: 'postgres://127.0.0.1:%s', region: us, ca: %q}],
 postgres: {accounts: {owner: orders-owner}}, identity_providers: [dev], allow: [{groups: [dev/staff]}]}
`, harness.MixedAppHost, files.URL, harness.MixedDatabaseHost, s.port, s.ca)

	m.Run("set", "secret", "orders-owner", "--region", "us", "--file", m.Write("owner.txt", s.password))
	m.Run("apply", "-f", m.Write("mesh.yaml", config), "--wait")
}

// startCache starts a caching nginx that balances requests across the nodes, and verifies that it does
// cache.
func (s *offboardingStory) startCache(nginx string) {
	s.t.Helper()
	m := s.nodes
	cert, key, err := m.CA.WriteLeaf(filepath.Join(m.Dir, "ca"), "nginx",
		harness.MixedAppHost, harness.MixedSignInHost, harness.MixedDatabaseHost)
	if err != nil {
		s.t.Fatal(err)
	}
	var servers strings.Builder
	for _, n := range m.Nodes {
		fmt.Fprintf(&servers, "server %s max_fails=0; ", n.Proxy)
	}

	config := m.Write("nginx.conf", fmt.Sprintf(`daemon off; master_process off; user root; pid nginx.pid;
error_log stderr crit;
events {}
http {
	access_log off;
	client_body_temp_path body; proxy_temp_path proxy;
	fastcgi_temp_path fastcgi; scgi_temp_path scgi; uwsgi_temp_path uwsgi;
	proxy_cache_path cache keys_zone=shared:1m;
	upstream mesh { %s}
	server {
		listen %s ssl; ssl_certificate %s; ssl_certificate_key %s;
		location / {
			proxy_pass https://mesh;
			proxy_ssl_server_name on; proxy_ssl_name $host;
			proxy_http_version 1.1; proxy_buffer_size 32k; proxy_buffers 4 32k;
			proxy_set_header Host $http_host; proxy_set_header X-Forwarded-For $remote_addr;
			proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;
			proxy_cache shared; proxy_cache_key $host$request_uri;
			add_header X-Cache $upstream_cache_status;
		}
	}
}
`, &servers, s.cache.Proxy, cert, key))
	harness.StartProcess(s.t, s.mesh, nginx, "-p", m.Dir, "-e", "stderr", "-c", config)

	stranger := s.mesh.PersonOf(dev.User{})
	harness.Eventually(s.t, harness.ReadyWithin, "nginx caches a public file", func() error {
		response, err := stranger.API.Get(s.cache.URL(harness.MixedAppHost, "/public/logo.png"))
		if err != nil {
			return err
		}
		defer response.Body.Close()
		return harness.Contains(response.Header.Get("X-Cache"), "HIT")
	})
}

// user signs in with a new browser and a new CLI, and uses both.
func (s *offboardingStory) user(name string) *databaseUser {
	s.t.Helper()
	u := s.signsIn(name, "PGDATABASE=postgres", "PGUSER=owner")
	u.person.SignsIn(s.cache, harness.MixedAppHost)
	s.isServed(u)
	return u
}

// keepsWorking keeps a user's browser and CLI active until the test ends.
func (s *offboardingStory) keepsWorking(u *databaseUser) {
	var work sync.WaitGroup
	work.Go(func() {
		harness.Every(s.t.Context(), shortestRecheck/12, func() {
			// These fail while the power is off.
			_, _ = u.person.Tries(s.cache, harness.MixedAppHost, "/")
			_ = u.command(databaseHost, countOrders).Run()
		})
	})
	s.t.Cleanup(work.Wait)
}

const countOrders = "psql -XAt -c 'SELECT count(*) FROM orders'"

// blocksDuringStatement blocks a user whose statement would delete the only order.
func (s *offboardingStory) blocksDuringStatement(u *databaseUser) {
	s.t.Helper()
	psql := u.command(databaseHost, "psql -X -c 'DELETE FROM orders; SELECT pg_sleep(600)'")
	if err := psql.Start(); err != nil {
		s.t.Fatal(err)
	}
	s.awaitSleepers(1)

	s.nodes.Run("revoke", "user", "dev/"+u.person.Subject, "--block", "--wait")

	s.awaitSleepers(0)
	if psql.Wait() == nil {
		s.t.Error("the blocked user's statement succeeded, want it canceled")
	}
}

func (s *offboardingStory) leader() *harness.MixedNode {
	s.t.Helper()
	status, err := s.nodes.Status()
	if err != nil {
		s.t.Fatal(err)
	}
	return s.nodes.Named(nameOf(status, status.Leader))
}

// servesOnly checks that valid is served and the others are refused. It starts with the valid user, so that
// nginx has a chance to cache the protected file.
func (s *offboardingStory) servesOnly(valid *databaseUser, others ...*databaseUser) {
	s.t.Helper()
	s.isServed(valid)
	s.getsNothing(refused, others...)
	s.mesh.PersonOf(dev.User{Username: "a stranger"}).Asks(s.cache, harness.MixedAppHost, protectedFile, http.StatusUnauthorized)
}

func (s *offboardingStory) isServed(u *databaseUser) {
	s.t.Helper()
	for range s.nodes.Nodes {
		u.person.Asks(s.cache, harness.MixedAppHost, protectedFile, http.StatusOK)
	}
	u.prints(countOrders, "1")
}

func refused(a harness.Answer) bool { return a.Status == http.StatusUnauthorized }

// refusedOrPostponed also accepts the retryable error that an idle user gets while no leader can check the
// session. The proxy cannot know yet that the account is disabled.
func refusedOrPostponed(a harness.Answer) bool {
	var problem struct{ Code string }
	return refused(a) || a.Status == http.StatusServiceUnavailable &&
		json.Unmarshal(a.Body, &problem) == nil && problem.Code == "renewal_unavailable"
}

// getsNothing checks that the users' browsers and CLIs are all refused. It tries them concurrently, because
// each attempt may wait for an election.
func (s *offboardingStory) getsNothing(expected func(harness.Answer) bool, users ...*databaseUser) {
	var attempts sync.WaitGroup
	for _, u := range users {
		attempts.Go(func() { u.isRefused(databaseHost, countOrders, "iapmesh login") })
		for range s.nodes.Nodes {
			attempts.Go(func() {
				a, err := u.person.Tries(s.cache, harness.MixedAppHost, protectedFile)
				if err != nil || !expected(a) {
					s.t.Errorf("request by %s for the protected file: status = %d, error %v; want a refusal: %.200s",
						u.person.Username, a.Status, err, a.Body)
				}
			})
		}
	}
	attempts.Wait()
}
