package integration_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/ed25519"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/coder/websocket"
	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/checks/disruption"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

const stopNotice = "iapmesh: A proxy is shutting down, and this connection will close in "

// drainFor restarts a node with a drain_timeout.
func drainFor(r *nodetest.Region, delay, timeout time.Duration) {
	r.Stop()
	r.Configure(func(c *node.Config) {
		c.StopDelay = node.Duration(delay)
		c.DrainTimeout = node.Duration(timeout)
	})
	r.Start()
	r.AwaitReady()
}

// beginStop signals a node, and returns a channel that is closed when the node has exited.
func beginStop(t *testing.T, r *nodetest.Region) <-chan struct{} {
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		r.Stop()
	}()
	t.Cleanup(func() { <-exited })
	return exited
}

// awaitDraining waits until the status shows that a node drains the given number of sessions.
func awaitDraining(m *nodetest.Mesh, r *nodetest.Region, sessions uint64) {
	m.Eventually(fmt.Sprintf("%s is draining %d sessions", r.Name, sessions), func() bool {
		n := m.Node(r.Config().Name)
		return health.IsDraining(n) && n.Report.Draining.OpenSessions == sessions
	})
}

// serveConns starts a TCP server, and returns its address.
func serveConns(t *testing.T, serve func(net.Conn)) string {
	l := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() {
				defer c.Close()
				serve(c)
			}()
		}
	}()
	return l.Addr().String()
}

// echoServer is the server of a route for sessions. It sends back what it receives.
type echoServer struct{ address, route string }

func startTCPEcho(t *testing.T, region string) echoServer {
	address := serveConns(t, func(c net.Conn) { io.Copy(c, c) })
	return echoServer{address, fmt.Sprintf("---\n{kind: Route, name: tcp-%s, hosts: [%s], identity_providers: [dev], "+
		"upstreams: [{url: 'tcp://%s', region: %[1]s}], allow: [{authenticated: true}]}\n",
		region, nodetest.EchoHost, address)}
}

func startSSHEcho(t *testing.T, region string) echoServer {
	hostKey := must.Get(ssh.NewSignerFromKey(ed25519.NewKeyFromSeed(derive.Random(ed25519.SeedSize))))
	config := &ssh.ServerConfig{
		PublicKeyCallback: func(ssh.ConnMetadata, ssh.PublicKey) (*ssh.Permissions, error) { return nil, nil },
	}
	config.AddHostKey(hostKey)

	address := serveConns(t, func(c net.Conn) {
		_, channels, requests, err := ssh.NewServerConn(c, config)
		if err != nil {
			return
		}
		go ssh.DiscardRequests(requests)
		for offered := range channels {
			channel, requests, err := offered.Accept()
			if err != nil {
				return
			}
			go io.Copy(channel, channel)
			go func() {
				for r := range requests {
					r.Reply(true, nil)
				}
			}()
		}
	})
	return echoServer{address, fmt.Sprintf("---\n{kind: Route, name: ssh-%s, hosts: [%s], identity_providers: [dev], "+
		"upstreams: [{url: 'ssh://%s', region: %[1]s, host_key: %[4]q}], ssh: {accounts: [deploy]}, "+
		"allow: [{authenticated: true}]}\n", region, nodetest.EchoHost, address,
		strings.TrimSpace(string(ssh.MarshalAuthorizedKey(hostKey.PublicKey()))))}
}

// userTunnel is the user's end of a session, as "iapmesh connect" provides it.
type userTunnel struct {
	net.Conn
	notes chan string
	ended chan struct{}
}

func (s echoServer) dial(t *testing.T, user *nodetest.Session, at *nodetest.Region) (*userTunnel, error) {
	_, port, _ := net.SplitHostPort(s.address)
	ws, _, err := websocket.Dial(t.Context(), at.URL(nodetest.EchoHost, resource.TunnelPrefix+port),
		&websocket.DialOptions{HTTPClient: clientAt(user, at.Config().Listen.Proxy),
			HTTPHeader: http.Header{tunnel.HeaderGateways: {"ssh"}}})
	if err != nil {
		return nil, err
	}

	near, far := tunnel.Pipe()
	u := &userTunnel{Conn: near, notes: make(chan string, 10), ended: make(chan struct{})}
	go func() {
		defer close(u.ended)
		(&tunnel.Tunnel{WebSocket: ws, Conn: far, OnNote: func(line string) { u.notes <- line }}).Run()
	}()
	context.AfterFunc(t.Context(), func() { near.Close() }) // before the cleanup waits for the nodes
	return u, nil
}

func (s echoServer) open(t *testing.T, user *nodetest.Session, at *nodetest.Region) *userTunnel {
	t.Helper()
	u, err := s.dial(t, user, at)
	if err != nil {
		t.Fatalf("open a session at %s: %v", at.Name, err)
	}
	return u
}

func wantEcho(t *testing.T, what string, c io.ReadWriter) {
	t.Helper()
	const sent = "hello"
	got := make([]byte, len(sent))
	_, err := io.WriteString(c, sent)
	if err == nil {
		_, err = io.ReadFull(c, got)
	}
	if err != nil || string(got) != sent {
		t.Errorf("%s: got %q and error %v, want the echo %q", what, got, err, sent)
	}
}

func wantNotice(t *testing.T, what string, lines <-chan string, left string) {
	t.Helper()
	select {
	case line := <-lines:
		if !strings.HasPrefix(line, stopNotice+left) {
			t.Errorf("%s: got the notice %q, want it to begin with %q", what, line, stopNotice+left)
		}
	case <-time.After(nodetest.Patience):
		t.Errorf("%s: got no notice of the shutdown", what)
	}
}

// startProgram runs a shell with or without a terminal. It returns its standard streams, and the lines of its
// standard error.
func startProgram(t *testing.T, client *ssh.Client, terminal bool) (io.ReadWriter, <-chan string) {
	t.Helper()
	session := must.Get(client.NewSession())
	streams := struct {
		io.Reader
		io.Writer
	}{must.Get(session.StdoutPipe()), must.Get(session.StdinPipe())}
	stderr := bufio.NewScanner(must.Get(session.StderrPipe()))
	if terminal {
		must.Do(t, session.RequestPty("xterm", 24, 80, nil))
	}
	must.Do(t, session.Shell())

	lines := make(chan string, 10)
	go func() {
		for stderr.Scan() {
			if stderr.Text() != "" {
				lines <- stderr.Text()
			}
		}
	}()
	return streams, lines
}

func TestOnlyProxyDrainsUntilItsLastSessionEnds(t *testing.T) {
	t.Parallel()
	m := nodetest.Start(t, "eu-west")
	eu, tcp, shell := m.In("eu-west"), startTCPEcho(t, "eu-west"), startSSHEcho(t, "eu-west")
	m.Apply(m.Configuration() + tcp.route + shell.route)
	drainFor(eu, 0, time.Hour)
	ana, bob := eu.SignIn("ana@example.com"), eu.SignIn("bob@example.com")

	query, revoked, login := tcp.open(t, ana, eu), tcp.open(t, bob, eu), shell.open(t, ana, eu)
	conn, channels, requests, err := ssh.NewClientConn(login, nodetest.EchoHost,
		&ssh.ClientConfig{User: "deploy", HostKeyCallback: ssh.InsecureIgnoreHostKey()})
	must.Do(t, err)
	client := ssh.NewClient(conn, channels, requests)
	terminal, terminalErrors := startProgram(t, client, true)
	scp, scpErrors := startProgram(t, client, false)
	forwarding := shell.open(t, ana, eu)
	idle, _, _, err := ssh.NewClientConn(forwarding, nodetest.EchoHost,
		&ssh.ClientConfig{User: "deploy", HostKeyCallback: ssh.InsecureIgnoreHostKey()})
	must.Do(t, err)
	wantEcho(t, "a terminal before the drain", terminal)

	exited := beginStop(t, eu)
	awaitDraining(m, eu, 4)
	wantNotice(t, "an SSH connection without a terminal", forwarding.notes, "")
	idle.Close()
	wantNotice(t, "a terminal", terminalErrors, "")
	wantNotice(t, "a TCP session", query.notes, "")
	wantEcho(t, "a terminal", terminal)
	wantEcho(t, "a program without a terminal", scp)
	wantEcho(t, "a TCP session", query)
	if len(scpErrors)+len(login.notes) > 0 {
		t.Error("a program without a terminal received a notice")
	}

	if status, _ := eu.Health(); status != http.StatusServiceUnavailable {
		t.Errorf("/readyz = %d, want 503", status)
	}
	probe := must.Get(http.Get("http://" + eu.Config().Listen.Ops + "/readyz?exclude=shutdown"))
	probe.Body.Close()
	if probe.StatusCode != http.StatusOK {
		t.Errorf("/readyz?exclude=shutdown = %s, want 200", probe.Status)
	}

	// The node still leads, enforces revocations and stores audit records.
	m.Revoke(bob)
	awaitEnd(t, revoked.ended, "the session of a revoked user")
	m.Eventually("the end of the revoked session is in the audit log", func() bool {
		return len(m.Records(&iapmeshv1.QueryRequest{User: bob.Subject, Kind: "outcome"})) > 0
	})

	late := tcp.open(t, ana, eu)
	wantNotice(t, "a session that began during the drain", late.notes, "")
	client.Close()
	query.Close()
	awaitDraining(m, eu, 1)
	wantEcho(t, "a session that began during the drain", late)

	late.Close()
	awaitEnd(t, exited, "the node without sessions")
}

func TestDrainEndsAtTimeoutOrRevocation(t *testing.T) {
	t.Parallel()
	m := nodetest.Start(t, "eu-west")
	tcp := startTCPEcho(t, "eu-west")
	brief, stolen := m.AddNode("brief", "proxy"), m.AddNode("stolen", "proxy")
	m.Apply(m.Configuration() + tcp.route)
	drainFor(brief, 0, time.Second)
	drainFor(stolen, 0, time.Hour)
	ana := m.In("eu-west").SignIn("ana@example.com")

	session := tcp.open(t, ana, brief)
	began := time.Now()
	awaitEnd(t, beginStop(t, brief), "the node after its drain_timeout")
	awaitEnd(t, session.ended, "the session after drain_timeout")
	if took := time.Since(began); took < time.Second {
		t.Errorf("the node stopped after %s, want it to wait for its drain_timeout of 1s", took)
	}
	wantNotice(t, "a relayed session", session.notes, "1 s")

	// The notice must not land inside a relayed message.
	session = tcp.open(t, ana, stolen)
	data := derive.Random(8 << 20)
	go session.Write(data)
	echoed := make([]byte, len(data))
	must.Get(io.ReadFull(session, echoed[:1]))
	exited := beginStop(t, stolen)
	awaitDraining(m, stolen, 1)
	if _, err := io.ReadFull(session, echoed[1:]); err != nil || !bytes.Equal(echoed, data) {
		t.Errorf("a transfer during the notice was corrupted (error: %v)", err)
	}
	wantNotice(t, "a busy relayed session", session.notes, "")

	m.RevokeNode(stolen.Config().Name)
	awaitEnd(t, session.ended, "the session on a revoked node")
	awaitEnd(t, exited, "the revoked node")
}

func TestDrainingVoterDoesNotCountForQuorum(t *testing.T) {
	t.Parallel()
	m := nodetest.Start(t, "eu-west", "us-east", "ap-south")
	m.AwaitVoters()
	draining := m.Follower()
	tcp := startTCPEcho(t, draining.Name)
	m.Apply(m.Configuration() + tcp.route)
	drainFor(draining, 0, time.Hour)
	leader := m.Leader()
	ana := leader.SignIn("ana@example.com")

	session := tcp.open(t, ana, leader)
	beginStop(t, draining)
	awaitDraining(m, draining, 1)
	wantEcho(t, "a session from another region", session)
	wantEcho(t, "a new session to the region's only proxy", tcp.open(t, ana, leader))

	status := m.Status()
	if q := health.QuorumOf(status); q.Draining != 1 || q.Voting != 2 || q.Spare != 0 {
		t.Errorf("quorum = %+v, want 1 draining, 2 voting and none to spare", q)
	}
	objections := disruption.Judge(status, disruption.Plan{Stop: []string{leader.Config().Name}})
	if len(objections) != 1 || objections[0].Code != disruption.Quorum {
		t.Errorf("objections to stopping a second voter = %v, want one about the quorum", objections)
	}
}

// startBehindRelay starts a site that users reach only through one relay, which has the given stop_delay and
// drain_timeout.
func startBehindRelay(t *testing.T, delay, timeout time.Duration) (m *relayMesh, open func() *userTunnel) {
	m, tcp := startRelayed(t, 1), startTCPEcho(t, "plant")
	m.Apply(m.Configuration() + strings.Replace(tcp.route, "tcp-plant", "plant-tcp", 1))
	drainFor(m.relays[0], delay, timeout)
	m.cutHomeFromSite()

	ana := m.home.SignIn("ana@example.com")
	return m, func() *userTunnel { return tcp.open(t, ana, m.home) }
}

func TestOnlyRelayDrainsSessionsIntoSite(t *testing.T) {
	t.Parallel()
	m, open := startBehindRelay(t, 0, time.Hour)

	first := open()
	exited := beginStop(t, m.relays[0])
	awaitDraining(m.Mesh, m.relays[0], 1)
	second := open()
	wantEcho(t, "the session through the draining relay", first)
	wantEcho(t, "a new session", second)

	first.Close()
	second.Close()
	awaitEnd(t, exited, "the relay without sessions")
}

func TestStoppingRelayLeavesNewSessionsToAnother(t *testing.T) {
	t.Parallel()
	m, open := startBehindRelay(t, time.Hour, 0)
	stopping, first := m.relays[0], open()
	m.relays = append(m.relays, m.AddNode("relay1", "proxy"))
	m.cutHomeFromSite()

	exited := beginStop(t, stopping)
	revoke := sync.OnceFunc(func() { m.RevokeNode(stopping.Config().Name) }) // nothing else ends the stop_delay
	defer revoke()
	awaitDraining(m.Mesh, stopping, 1)
	open() // on a busy machine, the other relay can lose its first race
	last := open()

	revoke()
	awaitEnd(t, exited, "the revoked relay")
	awaitEnd(t, first.ended, "the session through the revoked relay")
	wantEcho(t, "the new session after the relay has exited", last)
}

func TestEntranceDrainsSessionsIntoSite(t *testing.T) {
	t.Parallel()
	m, tcp := nodetest.StartPatient(t, "eu-west"), startTCPEcho(t, "plant")
	eu, entrance := m.In("eu-west"), m.AddNode("entrance", "proxy")
	drainFor(entrance, 0, time.Hour)
	m.Apply(strings.Replace(m.Configuration(), "name: mesh\n", "name: mesh\nentrance: sites.test\n", 1) + tcp.route)
	m.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Entrance: entrance.Config().Listen.Proxy})
	ana := eu.SignIn("ana@example.com")

	first := tcp.open(t, ana, eu)
	exited := beginStop(t, entrance)
	awaitDraining(m, entrance, 1)
	second := tcp.open(t, ana, eu)
	wantEcho(t, "the session through the draining entrance", first)
	wantEcho(t, "a new session through the only entrance", second)

	first.Close()
	second.Close()
	awaitEnd(t, exited, "the entrance without sessions")
}

// Users reach the mesh through a load balancer in each region, and the servers are in both regions.
func TestRollingRestartCutsNoSession(t *testing.T) {
	t.Parallel()
	const sessionsAtOnce = 20
	m := nodetest.StartPatient(t, "eu-west", "us-east", "ap-south")
	var proxies []*nodetest.Region
	var servers []echoServer
	config := m.Configuration()
	for _, region := range []string{"eu-west", "us-east", "ap-south"} {
		proxies = append(proxies, m.In(region), m.AddNodeWith(region+"-b", nodetest.NodeOptions{Region: region}))
		servers = append(servers, startTCPEcho(t, region))
		config += servers[len(servers)-1].route
	}
	m.Apply(config)
	m.AwaitVoters()
	for _, r := range proxies {
		drainFor(r, 100*time.Millisecond, time.Hour)
	}
	ana := proxies[0].SignIn("ana@example.com")

	// open spreads sessions over the given proxies and all servers.
	open := func(ready []*nodetest.Region) (sessions []*userTunnel) {
		for i := range sessionsAtOnce {
			sessions = append(sessions, servers[i/len(ready)%len(servers)].open(t, ana, ready[i%len(ready)]))
		}
		return sessions
	}
	finish := func(what string, sessions []*userTunnel) {
		var closing sync.WaitGroup
		for _, s := range sessions {
			wantEcho(t, what, s)
			s.Close()
			closing.Go(func() { <-s.ended })
		}
		closing.Wait()
	}

	for i, r := range proxies {
		old := open(proxies)
		exited := beginStop(t, r)
		m.Eventually(r.Name+" is draining", func() bool { return health.IsDraining(m.Node(r.Config().Name)) })
		fresh := open(slices.Delete(slices.Clone(proxies), i, i+1))

		// The proxy exits while the new sessions are open, so none of them can have reached it.
		finish("a session that was open when "+r.Name+" was told to stop", old)
		awaitEnd(t, exited, r.Name+" without sessions")
		finish("a session that began while "+r.Name+" was draining", fresh)

		r.Start()
		r.AwaitReady()
	}
}
