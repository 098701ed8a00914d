package integration_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
	"github.com/iapmesh/iapmesh/testkit/scenario"
)

// relayMesh is a mesh whose dial-out site can reach only the proxies that are meant to be relays.
type relayMesh struct {
	*nodetest.Mesh
	home, plant *nodetest.Region
	relays      []*nodetest.Region
}

func startRelayed(t testing.TB, relays int) *relayMesh {
	m := &relayMesh{Mesh: nodetest.StartPatient(t, "eu-west")}
	m.home = m.In("eu-west")
	for i := range relays {
		m.relays = append(m.relays, m.AddNode(fmt.Sprint("relay", i), "proxy"))
	}
	m.plant = m.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Key: m.IssuePrivateKey("plant", "echo,billing,plant-*")})
	return m
}

// cutHomeFromSite cuts the site's connections to the first proxy, and waits until the site is connected
// only to the relays.
func (m *relayMesh) cutHomeFromSite() {
	m.home.CutSpares()
	m.Eventually("the site is connected only to the relays", func() bool {
		r := m.Node("plant-1").GetReport().GetDialOut()
		return int(r.GetConnected()) == len(m.relays) && r.Links[0].Relayed && r.Links[0].NodeName == "eu-west-1"
	})
}

func isRelaying(r *nodetest.Region) bool {
	return !strings.Contains(r.Metrics(), "\niapmesh_relay_connections 0\n")
}

// takeActiveRelay waits until a relay has a connection, removes that relay from m.relays, and returns it.
func (m *relayMesh) takeActiveRelay() (r *nodetest.Region) {
	m.Eventually("one of the relays has a relayed connection", func() bool {
		i := slices.IndexFunc(m.relays, isRelaying)
		if i >= 0 {
			r = m.relays[i]
			m.relays = slices.Delete(m.relays, i, i+1)
		}
		return i >= 0
	})
	return r
}

func routeInto(region, name, url string) string {
	return fmt.Sprintf("---\nkind: Route\nname: %s\nhosts: [%s]\npath: /%[1]s\nidentity_providers: [dev]\n"+
		"upstreams: [{url: '%[3]s', region: %[4]s}]\nallow: [{authenticated: true}]\n", name, nodetest.EchoHost, url, region)
}

func clientAt(user *nodetest.Session, address string) *http.Client {
	return user.Client(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", address)
	})
}

func awaitEnd(t *testing.T, stream <-chan struct{}, what string) {
	t.Helper()
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error(what + " has not ended")
	}
}

func TestProxyUnreachableFromSiteUsesRelay(t *testing.T) {
	t.Parallel()
	m := startRelayed(t, 1)
	ana := m.home.SignIn("ana@example.com")
	pinUpstreamsToRegion(m.Mesh, "plant")
	m.cutHomeFromSite()

	if echo := m.home.EventuallyServes(ana); echo.ServedBy != "plant" {
		t.Errorf("the request reached the application from region %q, want \"plant\"", echo.ServedBy)
	}
	m.Eventually("the site's audit record names the original proxy, not the relay", func() bool {
		return slices.ContainsFunc(m.Records(&iapmeshv1.QueryRequest{User: ana.Subject, Kind: "decision"}),
			func(r *iapmeshv1.QueryResponse) bool {
				d := scenario.Decode(t, r)
				return d.Region == "plant" && d.Detail["from_node"] == "eu-west-1"
			})
	})

	m.Eventually("doctor has checked the site through the relay", func() bool {
		return slices.ContainsFunc(diagnose(t, m.Mesh), func(c *iapmeshv1.Check) bool {
			return slices.Contains(c.Nodes, "plant/plant-1") && c.Object == "connection to node eu-west-1" &&
				c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK
		})
	})

	relay := m.relays[0]
	m.Eventually("a request uses the relay", func() bool {
		m.home.EventuallyServes(ana) // the connection of the first request may have closed by now
		return isRelaying(relay)
	})
	if metrics := relay.Metrics(); !strings.Contains(metrics, `iapmesh_relay_requests_total{result="ok"}`) ||
		strings.Contains(metrics, "\niapmesh_relay_bytes_total 0\n") {
		t.Error("the relay's metrics count no requests or no bytes, want both")
	}

	m.Drift(20 * time.Second)
	m.plant.AwaitReport()
	awaitWarnings(t, m.Mesh)

	stream := m.home.Stream(ana)
	m.RevokeNode(relay.Config().Name)
	awaitEnd(t, stream, "a stream through a revoked relay")
	_ = relay.AwaitEnd()
	m.Eventually("the mesh's status warns that the site cannot connect, now that no relay is left", func() bool {
		return strings.Contains(fmt.Sprint(m.Status().Warnings), "node plant-1 cannot connect to eu-west-1")
	})
}

// orders is an application at the site, together with a user who sends it POST requests that must never be
// delivered twice.
type orders struct {
	t                *testing.T
	app              *httptest.Server
	client           *http.Client
	url              string
	arrived, release chan struct{}
	lastID           atomic.Int64
	received         sync.Map // the orders that have arrived, keyed by ID
}

func startOrders(t *testing.T) *orders {
	o := &orders{t: t, arrived: make(chan struct{}, 2), release: make(chan struct{})}
	o.app = httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		if r.Method != http.MethodPost {
			return // a slow request makes the proxy send a health check
		}

		id := path.Base(r.URL.Path)
		if _, repeated := o.received.LoadOrStore(id, true); repeated {
			t.Errorf("the application received order %s twice, want once", id)
			return
		}

		if r.URL.RawQuery == "slow" {
			o.arrived <- struct{}{}
			select {
			case <-o.release:
			case <-t.Context().Done():
			}
		}
	}))
	t.Cleanup(o.app.Close)
	return o
}

func (o *orders) connectThrough(m *nodetest.Mesh, r *nodetest.Region) {
	o.client = clientAt(r.SignIn("ana@example.com"), r.Config().Listen.Proxy)
	o.url = r.URL(nodetest.EchoHost, "/plant-orders/")
	m.Eventually("the site accepts an order", func() bool { return o.post("", 1) == nil })
}

func (o *orders) post(query string, size int) error {
	id := fmt.Sprint(o.lastID.Add(1))
	res, err := o.client.Post(o.url+id+query, "text/plain", strings.NewReader(strings.Repeat("x", size)))
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if text, _ := io.ReadAll(res.Body); res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %.200s", res.Status, text)
	}

	if _, ok := o.received.Load(id); !ok {
		o.t.Errorf("order %s succeeded, but the application did not receive it", id)
	}
	return nil
}

// sendWhileNodeStops keeps slow requests in flight and sends further requests while a node stops. None may
// fail. The slow requests complete once moved returns.
func (o *orders) sendWhileNodeStops(stopping func() *nodetest.Region, moved func()) {
	var users, stop sync.WaitGroup
	var over atomic.Bool

	for _, size := range []int{10, 100 << 10} { // a small request uses the shared connection, and a large one gets its own
		users.Go(func() {
			if err := o.post("?slow", size); err != nil {
				o.t.Errorf("an in-flight request of %d bytes failed while the node stopped: %v", size, err)
			}
		})
		users.Go(func() {
			for !over.Load() {
				if err := o.post("", size); err != nil {
					o.t.Errorf("a new request of %d bytes failed while the node stopped: %v", size, err)
					return
				}
			}
		})
		awaitEnd(o.t, o.arrived, "the way of a slow request")
	}

	stop.Go(stopping().Stop)
	moved()
	close(o.release)
	stop.Wait()
	over.Store(true)
	users.Wait()
}

func TestNoRequestFailsWhenARelayStops(t *testing.T) {
	t.Parallel()
	m, o := startRelayed(t, 3), startOrders(t)
	m.Apply(m.Configuration() + routeInto("plant", "plant-orders", o.app.URL))
	m.cutHomeFromSite()
	o.connectThrough(m.Mesh, m.home)
	o.sendWhileNodeStops(m.takeActiveRelay, func() {
		m.Eventually("new requests use another relay", func() bool { return slices.ContainsFunc(m.relays, isRelaying) })
	})

	second := m.takeActiveRelay()
	m.Cut(second.Name) // simulates a crash
	m.Eventually("the connections of the crashed relay have closed", func() bool { return !isRelaying(second) })
	if err := o.post("", 10); err != nil {
		t.Errorf("the first request after the relay crashed failed: %v", err)
	}
	m.Heal(second.Name)
}

func TestNoRelayedRequestFailsWhenTheEntranceStops(t *testing.T) {
	t.Parallel()
	m, o := nodetest.StartPatient(t, "eu-west"), startOrders(t)
	first, far := m.AddNode("first", "proxy"), m.AddNode("far", "proxy")
	far.Stop()
	far.AdvertiseUnusedAddress()
	far.Configure(func(c *node.Config) { c.Listen.Mesh = "127.0.0.1:0" })
	far.Start()

	second := m.AddNode("second", "proxy")
	egressProxy := startEgressProxy(t, first, second)
	m.Apply(strings.Replace(m.Configuration(), "name: mesh\n", "name: mesh\nentrance: sites.test\n", 1) +
		routeInto("plant", "plant-orders", o.app.URL))
	m.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Entrance: "sites.test", HTTPSProxy: egressProxy})

	o.connectThrough(m, far)
	if !slices.ContainsFunc([]*nodetest.Region{m.In("eu-west"), first, second}, isRelaying) {
		t.Fatal("no proxy has a relayed connection, want the far proxy to use a relay")
	}
	o.sendWhileNodeStops(func() *nodetest.Region { return first }, func() {
		m.Eventually("the site has connected to the second proxy", func() bool {
			return strings.Contains(second.Metrics(), `iapmesh_entrance_connections{caller="site"}`)
		})
	})
}
