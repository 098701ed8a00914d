package e2e_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/pem"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/coder/websocket"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	healthv1 "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/app"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// natStory is a plant with applications, and a user who accesses them.
type natStory struct {
	*plant
	ana     *harness.Person
	userEnv []string
	tcp     net.Listener // upstream of the TCP route; the test accepts its connections
}

// TestBehindNAT is the short form of TestBehindNATSoakSurvivesProxyRestartsAndCrashes.
func TestBehindNAT(t *testing.T) {
	t.Parallel()
	if !harness.InOwnNetwork(t) {
		return
	}

	s := startNATStory(t)
	s.servesAllProtocols(s.In("eu-west"))
	s.showsConnections()

	stop := s.sendsRequests()
	s.proxies[0].ends(syscall.SIGTERM)
	stop()
	s.replacesDroppedConnections(harness.DoneWithin) // the kernel alone would take 150 s or more to notice
}

func TestBehindNATSoakSurvivesProxyRestartsAndCrashes(t *testing.T) {
	if !longInOwnNetwork(t) {
		return
	}
	s := startNATStory(t)
	s.servesAgain(harness.DoneWithin) // each region loads the certificate for the new hosts independently
	for _, r := range s.Regions {
		s.servesAllProtocols(s.In(r.Name))
	}

	t.Log("each proxy restarts under load")
	stop := s.sendsRequests()
	for _, proxy := range s.proxies {
		proxy.ends(syscall.SIGTERM)
		proxy.starts()
		s.isConnected(proxy)
	}
	stop()

	t.Log("one proxy crashes")
	s.proxies[0].ends(syscall.SIGKILL)
	s.sendsRequests()()

	t.Log("the NAT silently drops all connections")
	// The upload's TCP window is full. How soon TCP then probes the peer depends on the kernel, so the short
	// form of the test omits the upload.
	s.replacesDroppedConnections(30*time.Second, s.ana.Uploads(s.In("us-east")))
	s.keepsAReaderWhoPauses()

	t.Log("the NAT resets all connections")
	s.dropsConnections(fmt.Sprintf("ct mark != %d meta l4proto tcp reject with tcp reset", s.generation+1))
	s.servesAgain(30 * time.Second)

	t.Log("the firewall blocks the plant's connections to one node")
	_, port, _ := net.SplitHostPort(s.In("us-east").API)
	s.dropsConnections("tcp dport " + port + " drop")
	s.prints("none, it uses a relay", "describe", "node", "plant-2")
	s.servesAgain(harness.DoneWithin)
	s.dropsConnections("")
	s.servesAgain(harness.DoneWithin)

	t.Log("all nodes of the other regions restart")
	s.Stop()
	s.DevMesh.Start()
	s.Hosts.Echo = "plant.localhost"
	s.servesAgain(30 * time.Second)

	t.Log("the proxy is revoked")
	open := s.ana.OpensWebSocket(s.In("eu-west"))
	s.Run("revoke", "node", "plant-2", "--reason", "stolen")
	s.endsWithin(open.Ended, harness.DoneWithin, open.Name)
	s.ana.Asks(s.In("eu-west"), s.Hosts.Echo, "/", http.StatusBadGateway)
}

func startNATStory(t *testing.T) *natStory {
	t.Helper()
	s := &natStory{plant: startPlant(t, harness.StartMesh(t))}
	s.ana, s.tcp, s.userEnv = s.Person("ana"), s.listen(), append(slices.Clone(s.Env), "SSL_CERT_FILE="+s.CAFile)
	s.Hosts.Echo = "plant.localhost"
	here := s.In("eu-west")

	trusts := func(audience string) app.Config {
		return app.Config{JWKS: []string{here.URL(audience, "/.well-known/iapmesh/jwks.json")},
			Issuer: here.URL(s.Hosts.SignIn, ""), Audience: audience, Client: dev.Client(dev.Config{CA: s.Roots})}
	}
	serve := func(h http.Handler, start func(*httptest.Server)) *httptest.Server {
		server := &httptest.Server{Listener: s.listen(), Config: &http.Server{Handler: h}}
		start(server)
		return server
	}

	web := serve(app.NewEcho(trusts("plant.localhost")), (*httptest.Server).Start)
	tools := serve(app.NewMCP(trusts("tools.localhost")), (*httptest.Server).Start)
	cluster := serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.Header.Get("Authorization"), " ", r.Header.Get("Impersonate-User"))
	}), (*httptest.Server).StartTLS)
	rpc, l := grpc.NewServer(), s.listen()
	healthv1.RegisterHealthServer(rpc, health.NewServer())
	go func() { _ = rpc.Serve(l) }()
	t.Cleanup(rpc.Stop)

	s.setsSecret("cluster", "Bearer of-the-plant")
	var routes strings.Builder
	for host, fields := range map[string][3]string{ // extra fields for the upstream, the route and its allow rule
		"plant": {"url: '" + web.URL + "'"},
		"grpc":  {"url: 'h2c://" + l.Addr().String() + "'"},
		"tcp":   {"url: 'tcp://" + s.tcp.Addr().String() + "'"},
		"tools": {"url: '" + tools.URL + "'", "path: /mcp\nmcp: {}\n", ", tools: [whoami]"},
		"cluster": {fmt.Sprintf("url: '%s', server_name: example.com, ca: %q", cluster.URL,
			pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cluster.Certificate().Raw})),
			"kubernetes: {}\nsecret_headers: {Authorization: cluster}\n"},
	} {
		fmt.Fprintf(&routes, "---\nkind: Route\nname: plant-%s\nhosts: [%[1]s.localhost]\nupstreams: [{%s, region: plant}]\n%s"+
			"identity_providers: [dev]\nallow: [{emails: [ana@example.com]%s}]\n", host, fields[0], fields[1], fields[2])
	}

	harness.WriteFile(t, filepath.Join(s.Dir, "plant.yaml"), routes.String())
	s.Run("apply", "-f", "plant.yaml", "--wait")
	s.ana.SignsInCommandLine(here, "tcp.localhost", s.userEnv)
	s.ana.SignsIn(here, s.Hosts.Echo)

	if c, err := net.DialTimeout("tcp", web.Listener.Addr().String(), 300*time.Millisecond); err == nil {
		c.Close()
		t.Fatal("the test connected directly to the plant's application, want the router to block inbound connections")
	}
	if listening := s.on(s.machine, "ss -Hlntup"); strings.Contains(listening, `"iapmesh"`) {
		t.Errorf("a proxy that dials out has a listening socket, want none:\n%s", listening)
	}
	return s
}

// asAna returns an iapmesh command that runs as the signed-in user ana.
func (s *natStory) asAna(args ...string) *exec.Cmd {
	cmd := exec.CommandContext(s.t.Context(), harness.Binary(s.t), args...)
	cmd.Dir, cmd.Env, cmd.Stderr = s.Dir, s.userEnv, os.Stderr
	return cmd
}

func (s *natStory) bearer(in harness.Region, host string) string {
	s.t.Helper()
	token, err := s.asAna("token", in.URL(host, "")).Output()
	if err != nil {
		s.t.Fatal(err)
	}
	return "Bearer " + strings.TrimSpace(string(token))
}

func (s *natStory) servesAllProtocols(in harness.Region) {
	s.t.Helper()
	through := in
	through.Name = "plant" // the region that connects to the application
	s.ana.IsServed(through)
	s.ana.OpensWebSocket(in)

	conn, err := grpc.NewClient(in.Proxy, grpc.WithNoProxy(), grpc.WithAuthority(strings.TrimPrefix(in.URL("grpc.localhost", ""), "https://")),
		grpc.WithTransportCredentials(credentials.NewTLS(&tls.Config{RootCAs: s.Roots})))
	if err != nil {
		s.t.Fatal(err)
	}
	defer conn.Close()
	ctx := metadata.AppendToOutgoingContext(s.t.Context(), "authorization", s.bearer(in, "grpc.localhost"))
	if _, err := healthv1.NewHealthClient(conn).Check(ctx, &healthv1.HealthCheckRequest{}); err != nil {
		s.t.Errorf("gRPC health check through %s: %v", in.Name, err)
	}

	r, _ := http.NewRequest(http.MethodGet, in.URL("cluster.localhost", "/api/v1/pods"), nil)
	r.Header.Set("Authorization", s.bearer(in, "cluster.localhost"))
	res, err := s.ana.API.Do(r)
	if err != nil {
		s.t.Fatal(err)
	}
	if a, _ := harness.ReadAnswer(res); !bytes.HasPrefix(a.Body, []byte("Bearer of-the-plant iapmesh:dev/")) {
		s.t.Errorf("Kubernetes request through %s: status %d, body %s; want the plant's token and an impersonated user",
			in.Name, a.Status, a.Body)
	}

	use := (&mcpMesh{DevMesh: s.DevMesh, ana: s.ana}).useByGo(s.t, "2025-11-25", in.URL("tools.localhost", "/mcp"),
		"whoami", "get_invoice")
	if !strings.Contains(use.Allowed, s.ana.Username) || !strings.Contains(use.Refused, "do not have access") {
		s.t.Errorf("MCP through %s: client observed %+v, want whoami to name the user and get_invoice to be refused",
			in.Name, use)
	}

	application, user := s.connects()
	fmt.Fprint(application, "hello")
	application.Close()
	if got, err := io.ReadAll(io.LimitReader(user, 5)); string(got) != "hello" {
		s.t.Errorf("read from the TCP tunnel = %q, %v; want \"hello\"", got, err)
	}
}

// connects opens a TCP connection with iapmesh connect. It returns the application's end of the connection,
// and a reader for the user's output.
func (s *natStory) connects() (application net.Conn, user io.Reader) {
	s.t.Helper()
	_, port, _ := net.SplitHostPort(s.tcp.Addr().String())
	cmd := s.asAna("connect", "tcp.localhost:"+port)
	user, err := cmd.StdoutPipe()
	in, inErr := cmd.StdinPipe()
	if err := cmp.Or(err, inErr, cmd.Start(), s.tcp.(*net.TCPListener).SetDeadline(time.Now().Add(harness.DoneWithin))); err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { _ = cmd.Wait() })

	fmt.Fprint(in, "u")
	for {
		if application, err = s.tcp.Accept(); err != nil {
			s.t.Fatal(err)
		}
		if _, err := application.Read(make([]byte, 1)); err == nil {
			return application, user
		}
		application.Close() // this connection was a probe by doctor
	}
}

// sendsRequests keeps sending POSTs, which are never retried, and opening WebSockets in all regions. None
// may fail. It returns after some requests have succeeded, and stop also waits for more to succeed before
// it ends the traffic.
func (s *natStory) sendsRequests() (stop func()) {
	var served atomic.Int64
	var users sync.WaitGroup
	running, cancel := context.WithCancel(s.t.Context())
	for _, r := range s.Regions {
		in := s.In(r.Name)
		origin := http.Header{"Origin": {in.URL(s.Hosts.Echo, "")}}
		post := func(size int) error {
			r, _ := http.NewRequest(http.MethodPost, in.URL(s.Hosts.Echo, "/upload"), bytes.NewReader(make([]byte, size)))
			r.Header = origin.Clone()
			res, err := s.ana.API.Do(r)
			if err != nil {
				return err
			}
			a, err := harness.ReadAnswer(res)
			if err == nil && a.Status != http.StatusOK {
				return fmt.Errorf("POST of %d bytes: got status %d, want 200: %s", size, a.Status,
					harness.Tail(string(a.Body), 20))
			}
			return err
		}
		open := func() error {
			c, _, err := websocket.Dial(s.t.Context(), in.URL(s.Hosts.Echo, "/ws"),
				&websocket.DialOptions{HTTPClient: s.ana.Streams, HTTPHeader: origin.Clone()})
			if err == nil {
				_ = c.CloseNow()
			}
			return err
		}
		users.Go(func() {
			for ; running.Err() == nil; <-time.After(harness.PollEvery) {
				if err := cmp.Or(post(100), post(100<<10), open()); err != nil {
					s.t.Errorf("request through %s failed: %v", in.Name, err)
				}
				served.Add(1)
			}
		})
	}

	more := func() {
		before := served.Load()
		harness.Eventually(s.t, harness.DoneWithin, "requests are served", func() error {
			if served.Load() < before+12 {
				return fmt.Errorf("only %d", served.Load()-before)
			}
			return nil
		})
	}

	more()
	return func() {
		more()
		cancel()
		users.Wait()
	}
}

func (s *natStory) endsWithin(ended <-chan struct{}, d time.Duration, what string) {
	s.t.Helper()
	select {
	case <-ended:
	case <-time.After(d):
		s.t.Errorf("%s is still open, want it closed in time", what)
	}
}

// replacesDroppedConnections makes the router drop idle and busy connections. Both ends of each connection
// must notice.
func (s *natStory) replacesDroppedConnections(within time.Duration, more ...*harness.Stream) {
	s.t.Helper()
	ends := map[string]chan struct{}{}
	for _, open := range append(more, s.ana.OpensWebSocket(s.In("eu-west"))) {
		ends[open.Name] = open.Ended
	}

	drains := func(what string, r io.Reader) {
		ended := make(chan struct{})
		ends[what] = ended
		go func() { _, _ = io.Copy(io.Discard, r); close(ended) }()
	}

	for _, kind := range []string{"idle", "busy"} {
		application, user := s.connects()
		defer application.Close()
		_, err := application.Write([]byte{0})
		if _, readErr := user.Read(make([]byte, 1)); err != nil || readErr != nil {
			s.t.Fatalf("send a byte through the tunnel: write error %v, read error %v", err, readErr)
		}
		drains("the user's "+kind+" connection", user)
		drains("the application's "+kind+" connection", application)
		if kind == "busy" {
			go func() {
				for ; err == nil; <-time.After(100 * time.Millisecond) {
					_, err = application.Write([]byte{0})
				}
			}()
		}
	}

	s.dropsConnections("")
	dropped := time.Now()
	var all sync.WaitGroup
	for what, ended := range ends {
		all.Go(func() { s.endsWithin(ended, within, what) })
	}
	all.Wait()

	s.servesAgain(time.Until(dropped.Add(within)))
	s.t.Logf("all connections were replaced after %s", time.Since(dropped).Round(time.Second))
}

// servesAgain waits until requests succeed in all regions, and the plant's record of the last request has
// reached the audit log.
func (s *natStory) servesAgain(within time.Duration) {
	s.t.Helper()
	began := time.Now()
	var last harness.Answer
	for _, r := range s.Regions {
		harness.Eventually(s.t, within, "the plant serves in "+r.Name, func() (err error) {
			if last, err = s.ana.Tries(s.In(r.Name), s.Hosts.Echo, "/"); err == nil && last.Status != http.StatusOK {
				err = fmt.Errorf("status %d", last.Status)
			}
			return err
		})
		s.ana.OpensWebSocket(s.In(r.Name))
	}

	if took := time.Since(began); took > within {
		s.t.Errorf("the plant took %s to serve all regions again, want at most %v", took, within)
	}

	harness.Eventually(s.t, harness.DoneWithin, "the plant's record of the last request is in the audit log", func() error {
		out, err := s.Try("query", "audit", "--request", last.ID, "-o", "json")
		if !strings.Contains(out, `"plant"`) {
			return cmp.Or(err, fmt.Errorf("it has %s", out))
		}
		return nil
	})
}

// keepsAReaderWhoPauses checks that a connection whose buffers are full, because the user stops reading, is
// not mistaken for a dropped connection.
func (s *natStory) keepsAReaderWhoPauses() {
	s.t.Helper()
	const size = 100 << 20
	application, user := s.connects()
	go func() {
		_, _ = application.Write(make([]byte, size))
		application.Close()
	}()

	<-time.After(time.Minute)
	if n, err := io.CopyN(io.Discard, user, size); n != size {
		s.t.Errorf("after the pause, the user read %d of %d bytes (error %v), want all of them", n, size, err)
	}
}

func (s *natStory) prints(want string, args ...string) {
	s.t.Helper()
	harness.Eventually(s.t, harness.DoneWithin, "iapmesh "+args[0]+" prints "+want, func() error {
		if out, err := s.Try(args...); !strings.Contains(out, want) {
			return fmt.Errorf("%w\n%s", err, out)
		}
		return nil
	})
}

func (s *natStory) showsConnections() {
	s.t.Helper()
	s.prints("5 of 5 nodes up, 0 warnings", "status")
	s.prints("plant-1 dials out: connected to 3 of 3 nodes", "status")
	s.prints("CONNECTION TO", "describe", "node", "plant-1")
	s.prints("of route plant-plant (upstreams), from plant/plant-", "doctor", "-o", "wide")
	if page := s.ana.SignsInAt(s.In("eu-west").Console + "/nodes/plant-1"); !bytes.Contains(page.Body,
		[]byte("connected to 3 of 3 nodes")) || !bytes.Contains(page.Body, []byte("To us-east")) {
		s.t.Errorf("the console's page for plant-1 lacks \"connected to 3 of 3 nodes\" or \"To us-east\": %s", page.Body)
	}
}
