package auditscenario_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/dev/mdm"
	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// Every client has its own source address.
const (
	fromOwner    = "127.0.1.1"
	fromViewer   = "127.0.1.2"
	fromEditor   = "127.0.1.3"
	fromConsole  = "127.0.1.4"
	fromBrowser  = "127.0.1.5"
	fromFormer   = "127.0.1.6"
	fromAna      = "127.0.2.1"
	fromBob      = "127.0.2.2"
	fromMallory  = "127.0.2.3"
	fromService  = "127.0.3.1"
	fromEdge     = "127.0.3.2"
	fromSpare    = "127.0.3.3"
	fromLeak     = "127.0.4.1" // uses keys after their revocation
	fromScript   = "127.0.4.2"
	fromFlood    = "127.0.4.3"
	fromVisitor  = "127.0.4.4"
	fromThief    = "127.0.4.5" // uses a blocked user's cookies
	fromNodetest = "127.0.0.1"
)

const (
	patience     = nodetest.Patience
	downloadSize = 300_000
)

// site is a node of the mesh, with its identity and source address.
type site struct {
	*nodetest.Region
	id, key string // the node's ID, and the ID of the provisioning key that it joined with
	from    string
}

// scenario holds the mesh, the servers around it, and the list of events that the audit log must contain.
type scenario struct {
	list
	t    *testing.T
	mesh *nodetest.Mesh

	home *site // control node, proxy, aggregator and console
	edge *site // proxy

	owner     *administrator
	keys      map[string][]string // key IDs by key name; several keys can have had the same name
	laptops   *mdm.CA
	receivers *receivers
	ssh, sql  string        // addresses of the SSH server and the database
	gotHeader chan struct{} // see serveApplication
	forging   atomic.Bool
}

// forgeryAllowed suppresses the test failure that nodetest normally reports when an aggregator finds a
// forged record, so that the scenario can forge records.
type forgeryAllowed struct {
	testing.TB
	now *atomic.Bool
}

func (f forgeryAllowed) Errorf(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if !f.now.Load() || !strings.Contains(text, "audit records that it is not authorized to write") {
		f.TB.Error(text)
	}
}

// start creates a single-node mesh that exports its audit log to a file, syslog, OCSF and OTLP.
func start(t *testing.T) *scenario {
	s := &scenario{t: t, keys: map[string][]string{}, laptops: must.Get(mdm.New("Laptops")),
		gotHeader: make(chan struct{})}
	during := timed(func() { s.mesh = nodetest.StartPatient(forgeryAllowed{t, &s.forging}, "eu-west") })

	home := s.mesh.In("eu-west")
	s.home = &site{home, home.NodeID(), home.Node().ProvisioningKey, fromNodetest}
	s.keys["bootstrap"] = []string{s.home.key}
	s.owner = s.administrator(s.mesh.Profile(), fromOwner)
	s.listCreation(during)
	s.listUpkeep()

	s.receivers = startReceivers(t, s.mesh)
	s.restart(s.home, func() {
		home.Configure(func(c *node.Config) {
			c.Listen.Device, c.Audit.Export = nodetest.Addresses(t)(), s.receivers.exports
		})
	})
	return s
}

// listCreation adds the expected entries for the steps that nodetest took to create the mesh.
func (s *scenario) listCreation(during period) {
	s.add(entry{kind: audit.KindRun, node: s.home})

	firstNode := person{subject: "node/" + s.home.id}
	s.add(entry{kind: audit.KindAdmin, action: "admin.issue", by: firstNode, target: s.owner.person, change: true,
		during: period{during.from.Truncate(time.Millisecond), during.to}})
	s.add(entry{kind: audit.KindAdmin, action: "key.issue", by: firstNode, keys: []string{s.home.key}, change: true,
		during: period{during.from.Truncate(time.Millisecond), during.to}})

	byRoot := entry{kind: audit.KindAdmin, during: during, by: s.owner.person, from: fromNodetest, change: true}
	byRoot.action = "secret.set"
	s.add(byRoot)
	byRoot.action, byRoot.changedRoutes = "apply", []string{"billing", "echo"}
	s.add(byRoot)
}

// listUpkeep adds the expected entries for the leader's background work. The leader confirms that changes
// are in force, and rotates the mesh's internal keys when a region appears or a node is revoked.
func (s *scenario) listUpkeep() {
	for _, kind := range []audit.Kind{audit.KindAdmin, audit.KindRotation, audit.KindRevocation} {
		s.add(entry{kind: kind, action: "change.in_force", quantity: oneOrMore, by: leader})
	}

	for _, e := range []entry{
		{kind: audit.KindRevocation, action: "revoke.signing_key", quantity: oneOrMore},
		{kind: audit.KindRotation, action: "ssh-ca.rotate", quantity: oneOrMore},
		{kind: audit.KindRotation, action: "group.remove-members", quantity: oneOrMore},
		{kind: audit.KindRotation, action: "gossip.install", quantity: anyNumber},
		{kind: audit.KindRotation, action: "gossip.use", quantity: anyNumber},
		{kind: audit.KindRotation, action: "gossip.remove", quantity: anyNumber},
	} {
		e.by, e.change = leader, true
		s.add(e)
	}
}

// configure adds the routes and everything else that the scenario needs.
func (s *scenario) configure() {
	application := httptest.NewServer(http.HandlerFunc(s.serveApplication))
	s.t.Cleanup(application.Close)
	hostKey := s.startSSHServer()
	s.startDatabase()

	s.owner.does(entry{kind: audit.KindAdmin, action: "secret.set"},
		call(iapmeshv1.RegionSecretServiceClient.SetRegionSecret, &iapmeshv1.SetRegionSecretRequest{
			Secret: &iapmeshv1.RegionSecret{Name: "orders-reader", Region: s.edge.Name}, Value: []byte("password"),
		}))

	settings, _, _ := strings.Cut(s.home.DeviceSettings(), "---")
	s.owner.applies(fmt.Sprintf(`%s
console: {hosts: [%s], command_line: true, owners: [dev/engineering], viewers: [dev/finance]}
---
{kind: DeviceAuthority, name: laptops, ca: %q}
---
{kind: Service, name: ci, groups: [ci]}
---
{kind: TemporaryGroup, name: oncall, requesters: [dev/engineering], approvers: [dev/finance], max: 2h}
---
{kind: Zone, name: shop, editors: {hosts: [shop.example.com], groups: ["email:dev/mallory@example.com"]}}`,
		settings, nodetest.ConsoleHost, s.laptops.PEM()))

	for name, fields := range map[string]string{
		"files":   "allow: [{authenticated: true}]",
		"finance": "allow: [{groups: [dev/finance]}]",
		"managed": "allow: [{authenticated: true, devices: [laptops]}]",
		"oncall":  "allow: [{groups: [temporary/oncall]}]",
		"api":     "allow: [{groups: [service/ci]}]",
		"limited": "allow: [{authenticated: true}], rate: 1/h",
		"public":  "allow: [{anyone: true}], audit: {on_failure: serve}",
	} {
		s.owner.applies(fmt.Sprintf("{kind: Route, name: %s, hosts: [%s], path: /%[1]s, "+
			"identity_providers: [dev], upstreams: [{url: %[3]q}], %s}",
			name, nodetest.EchoHost, application.URL, fields), name)
	}

	const recorded = "identity_providers: [dev], audit: {content: true"
	s.owner.applies(fmt.Sprintf("{kind: Route, name: build, hosts: [%s], %s, input: true}, "+
		"upstreams: [{url: 'ssh://%s', host_key: %q}], ssh: {accounts: [deploy, root]}, "+
		"allow: [{authenticated: true, accounts: [deploy]}]}",
		nodetest.EchoHost, recorded, s.ssh, hostKey), "build")
	s.owner.applies(fmt.Sprintf("{kind: Route, name: orders, hosts: [%s], %s}, "+
		"upstreams: [{url: 'postgres://%s', region: us-east, plaintext: true}], "+
		"postgres: {accounts: {reader: orders-reader}}, allow: [{authenticated: true}]}",
		nodetest.EchoHost, recorded, s.sql), "orders")
}

// serveApplication is the upstream application. It returns 500 for paths that end in /failure. A response
// for a slow path completes only after the client has received the header, so its size always needs a
// separate outcome record.
func (s *scenario) serveApplication(w http.ResponseWriter, r *http.Request) {
	if strings.HasSuffix(r.URL.Path, "/failure") {
		w.WriteHeader(http.StatusInternalServerError)
	}
	io.WriteString(w, "hello")
	if !isSlow(r.URL.Path) {
		return
	}

	w.(http.Flusher).Flush()
	select {
	case <-s.gotHeader:
		w.Write(make([]byte, downloadSize))
	case <-r.Context().Done():
	}
}

func isSlow(path string) bool { return strings.Contains(path, "/slow/") }

// restart stops a node, which makes it record the refusals that it has counted, and starts it again.
func (s *scenario) restart(at *site, meanwhile func()) {
	at.Stop()
	meanwhile()
	at.Start()
	at.AwaitReady()
	at.AwaitReport()
	s.add(entry{kind: audit.KindRun, node: at})
}

func timed(step func()) period {
	from := time.Now()
	step()
	return period{from, time.Now()}
}

// attempt runs a step, retries it with backoff if it fails on a slow machine, and returns the time span of
// the last attempt.
func (s *scenario) attempt(what string, step func() error) (during period) {
	s.t.Helper()
	var err error
	for pause := time.Second; pause < patience/4; pause *= 2 {
		during = timed(func() { err = step() })
		if err == nil {
			return during
		}

		s.t.Logf("%s: %v; trying again", what, err)
		s.disturbed = true
		<-time.After(pause)
	}

	s.t.Fatalf("%s: still failing after all retries: %v", what, err)
	return during
}

func dialerFrom(address string) *net.Dialer {
	return &net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
}

// serve handles the connections of a listener until the test ends, and returns its address.
func serve(t *testing.T, l net.Listener, handle func(net.Conn)) string {
	var running sync.WaitGroup
	running.Go(func() {
		for {
			conn, err := l.Accept()
			if err != nil {
				return
			}
			running.Go(func() {
				defer conn.Close()
				defer context.AfterFunc(t.Context(), func() { conn.Close() })()
				handle(conn)
			})
		}
	})

	t.Cleanup(func() {
		l.Close()
		running.Wait()
	})
	return l.Addr().String()
}

func listen() net.Listener { return must.Get(net.Listen("tcp", "127.0.0.1:0")) }
