package node_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/nodetest"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// relayed is a mesh whose site reaches only the proxies that are meant as relays.
type relayed struct {
	*nodetest.Mesh
	home, plant *nodetest.Region
	relays      []*nodetest.Region
}

func startRelayed(t testing.TB, relays int) *relayed {
	m := &relayed{Mesh: nodetest.Start(t, "eu-west")}
	m.home = m.In("eu-west")
	for i := range relays {
		m.relays = append(m.relays, m.AddNode(fmt.Sprint("relay", i), "proxy"))
	}
	m.plant = m.AddNodeWith("plant", nodetest.NodeOptions{DialOut: true, Key: m.IssuePrivateKey("plant", "echo,billing,plant-*")})
	return m
}

// cutsHome returns when the site reaches all proxies but the first.
func (m *relayed) cutsHome() {
	m.home.CutSpares()
	m.Eventually("the site is connected to its relays alone", func() bool {
		r := m.Node("plant-1").GetReport().GetDialOut()
		return int(r.GetConnected()) == len(m.relays) && r.Links[0].Relayed && r.Links[0].NodeName == "eu-west-1"
	})
}

func isRelaying(r *nodetest.Region) bool {
	return !strings.Contains(r.Metrics(), "\niapmesh_relay_connections 0\n")
}

// inUse removes the first relay that has a connection from the list, and returns it.
func (m *relayed) inUse() (r *nodetest.Region) {
	m.Eventually("a proxy relays", func() bool {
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

func awaitEnd(t *testing.T, stream <-chan struct{}, why string) {
	t.Helper()
	select {
	case <-stream:
	case <-time.After(nodetest.Patience):
		t.Error("the stream goes on after " + why)
	}
}

func TestAProxyThatASiteCannotReachUsesARelay(t *testing.T) {
	t.Parallel()
	m := startRelayed(t, 1)
	ana := m.home.SignIn("ana@example.com")
	onlyIn(m.Mesh, "plant")
	m.cutsHome()
	if echo := m.home.EventuallyServes(ana); echo.ServedBy != "plant" {
		t.Errorf("a node of region %q has connected to the application", echo.ServedBy)
	}
	m.Eventually("the site has decided by the real caller", func() bool {
		return slices.ContainsFunc(m.Records(&iapmeshv1.QueryRequest{User: ana.Subject, Kind: "decision"}),
			func(r *iapmeshv1.QueryResponse) bool {
				d := decided(t, r)
				return d.Region == "plant" && d.Detail["from_node"] == "eu-west-1"
			})
	})
	m.Eventually("doctor has asked the site through the relay", func() bool {
		return slices.ContainsFunc(diagnose(t, m.Mesh), func(c *iapmeshv1.Check) bool {
			return slices.Contains(c.Nodes, "plant/plant-1") && c.Object == "connection to node eu-west-1" &&
				c.Result == iapmeshv1.CheckResult_CHECK_RESULT_OK
		})
	})
	relay := m.inUse()
	if metrics := relay.Metrics(); !strings.Contains(metrics, `iapmesh_relay_requests_total{result="ok"}`) ||
		strings.Contains(metrics, "\niapmesh_relay_bytes_total 0\n") {
		t.Error("the relay has counted nothing")
	}
	m.Drift(20 * time.Second)
	m.plant.AwaitReport()
	awaitWarnings(t, m.Mesh)

	stream := m.home.Stream(ana)
	m.RevokeNode(relay.Config().Name)
	awaitEnd(t, stream, "the revocation of its relay")
	_ = relay.AwaitEnd()
	m.Eventually("there is a warning, now that no relay is left", func() bool {
		return strings.Contains(fmt.Sprint(m.Status().Warnings), "node plant-1 cannot connect to eu-west-1")
	})
}

func TestNoRequestFailsWhenARelayStops(t *testing.T) {
	t.Parallel()
	m := startRelayed(t, 3)
	arrived, release := make(chan struct{}, 2), make(chan struct{})
	var got, sent atomic.Int64
	app := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		io.Copy(io.Discard, r.Body)
		got.Add(1)
		if r.URL.RawQuery == "slow" {
			arrived <- struct{}{}
			<-release
		}
	}))
	defer app.Close()
	answer := sync.OnceFunc(func() { close(release) })
	defer answer()
	m.Apply(m.Configuration() + routeInto("plant", "plant-orders", app.URL))
	m.cutsHome()
	client := clientAt(m.home.SignIn("ana@example.com"), m.home.Config().Listen.Proxy)
	post := func(query string, size int) error {
		res, err := client.Post(m.home.URL(nodetest.EchoHost, "/plant-orders")+query, "text/plain",
			strings.NewReader(strings.Repeat("x", size)))
		if err != nil {
			return err
		}
		defer res.Body.Close()
		if text, _ := io.ReadAll(res.Body); res.StatusCode != http.StatusOK {
			return fmt.Errorf("%s: %.200s", res.Status, text)
		}
		sent.Add(1)
		return nil
	}
	m.Eventually("the site serves", func() bool { return post("", 1) == nil })

	var users sync.WaitGroup
	var over atomic.Bool
	for _, size := range []int{10, 100 << 10} { // over the shared connection, and over one of its own
		users.Go(func() {
			if err := post("?slow", size); err != nil {
				t.Errorf("a request of %d bytes that was under way: %v", size, err)
			}
		})
		users.Go(func() {
			for !over.Load() {
				if err := post("", size); err != nil {
					t.Errorf("a request of %d bytes: %v", size, err)
					return
				}
			}
		})
	}
	awaitEnd(t, arrived, "it was sent")
	awaitEnd(t, arrived, "it was sent")
	first := m.inUse()
	var stopping sync.WaitGroup
	stopping.Go(first.Stop)
	m.Eventually("new requests take another relay", func() bool { return slices.ContainsFunc(m.relays, isRelaying) })
	answer()
	stopping.Wait()
	over.Store(true)
	users.Wait()
	if got.Load() != sent.Load() {
		t.Errorf("the application has got %d of %d requests", got.Load(), sent.Load())
	}

	second := m.inUse()
	m.Cut(second.Name) // as in a crash
	m.Eventually("its connections have ended", func() bool { return !isRelaying(second) })
	if err := post("", 10); err != nil {
		t.Errorf("the first request after a crash: %v", err)
	}
	m.Heal(second.Name)
}
