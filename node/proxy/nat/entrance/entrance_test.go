package entrance_test

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net"
	"net/netip"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// fixture is a proxy that serves the entrance (the tunnel endpoint), and one echo server that stands in for
// all other nodes. It must run in a synctest bubble.
type fixture struct {
	t             *testing.T
	nodes         map[string]*keyring.Node
	view          atomic.Pointer[keyring.Snapshot]
	atProxy       atomic.Bool // whether the entrance is enabled in the proxy's view
	atNode        atomic.Bool
	proxy, node   *entrance.Server
	caller, asked atomic.Value // the last caller address that the node received; the last node ID that the proxy dialed
	site          *peer.Identity
}

type pipeListener struct {
	net.Listener
	conns chan net.Conn
	ctx   context.Context
}

func (l pipeListener) Close() error { return nil }

func (l pipeListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

type connWithRemoteAddr struct {
	net.Conn
	from netip.AddrPort
}

func (c connWithRemoteAddr) RemoteAddr() net.Addr { return net.TCPAddrFromAddrPort(c.from) }

func newFixture(t *testing.T) *fixture {
	w := &fixture{t: t, nodes: map[string]*keyring.Node{}}
	for id, change := range map[string]func(*keyring.Node){
		"control":    func(n *keyring.Node) { n.Roles = []keyring.Role{keyring.RoleControl} },
		"aggregator": func(n *keyring.Node) { n.Roles = []keyring.Role{keyring.RoleAggregator} },
		"proxy":      func(*keyring.Node) {},
		"revoked":    func(n *keyring.Node) { n.State = keyring.NodeRevoked },
		"private":    func(n *keyring.Node) { n.Private = true },
		"site":       func(n *keyring.Node) { n.Addresses = keyring.Addresses{DialOut: true} },
	} {
		w.nodes[id] = &keyring.Node{ID: id, Region: "r", Roles: []keyring.Role{keyring.RoleProxy},
			State: keyring.NodeActive, Addresses: keyring.Addresses{Mesh: id + ":1"}}
		change(w.nodes[id])
	}

	w.site, w.nodes["site"].PublicKey = identityOf(t, "site")
	l := pipeListener{conns: make(chan net.Conn), ctx: t.Context()}

	server := func(on *atomic.Bool) *entrance.Server {
		on.Store(true)
		s, err := entrance.NewServer(entrance.Config{
			View: func() (*keyring.Snapshot, bool) { return w.view.Load(), on.Load() },
			Dial: func(_ context.Context, n *keyring.Node) (net.Conn, error) {
				w.asked.Store(n.ID)
				here, there := net.Pipe()
				l.conns <- there
				return here, nil
			},
			Serve: func(_ context.Context, c net.Conn) {
				defer c.Close()
				w.caller.Store(c.RemoteAddr().String())
				_, _ = io.Copy(c, c)
			},
			Watch: func(net.Conn) {},
		})
		if err != nil {
			t.Fatal(err)
		}
		return s
	}

	w.proxy, w.node = server(&w.atProxy), server(&w.atNode)
	w.publish()
	go w.node.Receive(t.Context(), l)
	return w
}

func identityOf(t *testing.T, node string) (*peer.Identity, ed25519.PublicKey) {
	public, key, _ := ed25519.GenerateKey(nil)
	template := &x509.Certificate{URIs: []*url.URL{{Scheme: "spiffe", Host: "mesh.test", Path: "/node/r/" + node}}}
	id, err := peer.NewIdentity(certtest.SelfSignedWithKey(template, key).TLS())
	if err != nil {
		t.Fatal(err)
	}
	return id, public
}

func (w *fixture) publish() {
	c := keyring.Contents{Nodes: map[string]*keyring.Node{}, Keys: map[string]*keyring.Key{
		"plant": {ID: "plant", SourceCIDRs: []netip.Prefix{netip.MustParsePrefix("203.0.113.0/24")}}}}
	for id, n := range w.nodes {
		c.Nodes[id] = new(*n)
	}
	w.view.Store(keyring.NewSnapshot(revision.Revision{Epoch: 1, Index: 1}, c))
	w.proxy.Recheck()
	w.node.Recheck()
}

// client returns a client with the source address from. Each of its connections goes to the proxy of the
// fixture that at returns.
func (w *fixture) client(from string, at func() *fixture) *entrance.Client {
	client, err := entrance.NewClient(entrance.ClientConfig{Address: "sites.test:443", Getenv: env(nil),
		LookupHost: func(context.Context, string) ([]string, error) { return []string{"192.0.2.1"}, nil },
		NetDial: func(context.Context, string, string) (net.Conn, error) {
			w := at()
			here, there := net.Pipe()
			go func() {
				c := tls.Server(connWithRemoteAddr{there, netip.MustParseAddrPort(from)}, w.proxy.TLSConfig())
				if c.Handshake() == nil {
					w.proxy.Pass(w.t.Context(), c)
				}
			}()
			return here, nil
		}})
	if err != nil {
		w.t.Fatal(err)
	}
	return client
}

func (w *fixture) dial(from string, id *peer.Identity, node string) (net.Conn, error) {
	return w.client(from, func() *fixture { return w }).Dial(w.t.Context(), peer.Destination{Node: node, Identity: id})
}

func (w *fixture) open(from string, id *peer.Identity) net.Conn {
	w.t.Helper()
	c, err := w.dial(from, id, "control")
	if err != nil {
		w.t.Fatal(err)
	}
	return c
}

// echoes reports whether size bytes that are written to c come back unchanged.
func echoes(c net.Conn, size int) bool {
	sent, got := make([]byte, size), make([]byte, size)
	rand.Read(sent[:min(size, 1<<20)])
	go c.Write(sent)
	_, err := io.ReadFull(c, got)
	return err == nil && bytes.Equal(sent, got)
}

const siteAddress = "203.0.113.7:50000"

func TestEntranceForwardsBytesAndCallerAddress(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		for _, from := range []string{siteAddress, "[2001:db8:1111:2222:3333:4444:5555:6666]:65535"} {
			c := w.open(from, w.site)
			if !echoes(c, 1) || !echoes(c, 1<<20) || w.caller.Load() != from {
				t.Errorf("connection from %s: the node saw the address %v; want the same address and all bytes echoed",
					from, w.caller.Load())
			}
		}
	})
}

func TestEntranceDialsOnlyPermittedNodes(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		forged, _ := identityOf(t, "site")

		for _, c := range []struct{ node, forSite, forOthers string }{
			{"", "control", "control"}, {"control", "control", "control"}, {"aggregator", "aggregator", "aggregator"},
			{"proxy", "proxy", ""}, {"revoked", "", ""}, {"private", "", ""}, {"site", "", ""},
			{"control:1", "", ""}, {"192.0.2.9:22", "", ""},
		} {
			for id, want := range map[*peer.Identity]string{w.site: c.forSite, forged: c.forOthers, nil: c.forOthers} {
				w.asked.Store("")
				_, err := w.dial(siteAddress, id, c.node)
				if w.asked.Load() != want || (err == nil) != (want != "") {
					t.Errorf("destination %q (trusted site: %t): the proxy dialed %q, want %q (error: %v)",
						c.node, id == w.site, w.asked.Load(), want, err)
				}
			}
		}
	})
}

func TestDisablingEntranceOnEitherNodeClosesConnections(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		for on, want := range map[*atomic.Bool]string{&w.atProxy: "it is disabled", &w.atNode: "cannot connect"} {
			c := w.open(siteAddress, w.site)
			on.Store(false)
			w.publish()
			time.Sleep(time.Minute)
			if _, err := w.dial(siteAddress, w.site, "control"); echoes(c, 1) || err == nil ||
				!strings.Contains(err.Error(), want) {
				t.Errorf("after the entrance was disabled: want the old connection closed and the error %q for a new one, got error %v",
					want, err)
			}
			on.Store(true)
		}
	})
}

func TestAnonymousConnectionsAreLimitedInNumber(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		site, other, first := w.open(siteAddress, w.site), w.open("198.51.100.1:1", nil), w.open(siteAddress, nil)

		for range 64 {
			w.open(siteAddress, nil)
		}
		synctest.Wait()
		if echoes(first, 1) || !echoes(other, 1) {
			t.Error("wrong connection closed at the per-address limit, want only the oldest connection of that address closed")
		}

		for i := range 256 - 64 {
			w.open(netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 0, 0, byte(i)}), 1).String(), nil)
		}
		synctest.Wait()
		if echoes(other, 1) || !echoes(site, 1) {
			t.Error("wrong connection closed at the total limit, want the oldest anonymous connection closed and the site's connection open")
		}
	})
}

func TestOnlyTrustedSitesAreExemptFromTimeAndByteLimits(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		site := w.nodes["site"]
		delete(w.nodes, "site") // the site has just joined, so the view does not have it yet
		w.publish()
		c, stranger := w.open(siteAddress, w.site), w.open(siteAddress, nil)
		w.nodes["site"] = site
		w.publish()

		if echoes(w.open(siteAddress, nil), 9<<20) || !echoes(c, 9<<20) {
			t.Error("wrong byte limit: want 9 MiB refused for an anonymous caller, and allowed for the site")
		}

		time.Sleep(61 * time.Second)
		if echoes(stranger, 1) || !echoes(c, 1) {
			t.Error("wrong time limit: want the anonymous connection closed after 61s, and the site's connection open")
		}

		site.State = keyring.NodeRevoked
		w.publish()
		time.Sleep(61 * time.Second)
		if echoes(c, 1) {
			t.Error("the revoked site's connection is still open after 61s, want it closed")
		}
	})
}

func TestSiteOutsideKeySourceCIDRsIsAnonymous(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const elsewhere = "198.51.100.1:1"
		w := newFixture(t)
		inside, outside := w.open(siteAddress, w.site), w.open(elsewhere, w.site)
		w.nodes["site"].BoundKey = "plant"
		w.publish()

		for from, want := range map[string]bool{siteAddress: true, elsewhere: false} {
			if _, err := w.dial(from, w.site, "proxy"); (err == nil) != want {
				t.Errorf("dial from %s to a proxy: got error %v, want success = %v", from, err, want)
			}
		}

		time.Sleep(61 * time.Second)
		if !echoes(inside, 1) || echoes(outside, 1) {
			t.Error("wrong time limit: want the connection from outside the key's CIDRs closed after 61s, and the one from inside open")
		}
	})
}

func TestClosedConnectionsLeaveNoState(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		w := newFixture(t)
		w.open(siteAddress, w.site).Close()
		w.open(siteAddress, nil).Close()
		time.Sleep(time.Minute)
		w.publish()

		if atProxy, atNode := w.proxy.Entries(), w.node.Entries(); atProxy+atNode != 0 {
			t.Errorf("entries left = %d at the proxy and %d at the node, want none", atProxy, atNode)
		}
	})
}

// drain reads from c in the background until the connection ends, as its protocol would, and then closes
// the returned channel.
func drain(c net.Conn) <-chan struct{} {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		defer c.Close()
		_, _ = io.Copy(io.Discard, c)
	}()
	synctest.Wait()
	return ended
}

func isClosed(c <-chan struct{}) bool {
	synctest.Wait()
	select {
	case <-c:
		return true
	default:
		return false
	}
}

func TestSiteReconnectsBeforeClosingConnectionsToLeavingProxy(t *testing.T) {
	t.Parallel()
	for _, hasOther := range []bool{true, false} {
		synctest.Test(t, func(t *testing.T) {
			w, other := newFixture(t), newFixture(t)
			at := w
			client := w.client(siteAddress, func() *fixture { return at })

			open := func(proto string) net.Conn {
				c, err := client.Dial(t.Context(), peer.Destination{Node: "control", Proto: proto, Identity: at.site})
				if err != nil {
					t.Fatal(err)
				}
				return c
			}

			calls, first, second := open(peer.ProtoMesh), open(peer.ProtoReverse), open(peer.ProtoReverse)
			used := open(peer.ProtoReverse)
			moving, began, left := entrance.Linger(used), time.Now(), make(chan struct{})

			go func() {
				defer close(left)
				w.proxy.Leave(t.Context())
			}()
			usedEnded, callsEnded, firstEnded, secondEnded := drain(used), drain(calls), drain(first), drain(second)

			if !isClosed(callsEnded) || !isClosed(firstEnded) || isClosed(secondEnded) || isClosed(moving) {
				t.Error("wrong connections closed when the proxy began to leave, want only the mesh connection and one spare closed")
			}
			if _, err := w.dial(siteAddress, w.site, "control"); err == nil {
				t.Error("the leaving proxy accepted a new connection, want it refused")
			}

			if hasOther {
				at = other
				echoes(open(peer.ProtoReverse), 1)
			} else {
				time.Sleep(3 * time.Second)
			}
			if !isClosed(secondEnded) || !isClosed(moving) || isClosed(usedEnded) || isClosed(left) {
				t.Error("wrong state after the site moved or gave up: want the second spare closed, and the proxy still waiting for the connection in use")
			}

			if hasOther {
				used.Close()
			}
			<-left
			if took := time.Since(began); took.Round(time.Second) != map[bool]time.Duration{false: 10 * time.Second}[hasOther] ||
				!isClosed(usedEnded) {
				t.Errorf("the proxy took %s to leave, want 0s if the site moved and otherwise 10s, with the used connection closed",
					took)
			}
		})
	}
}

// In a rolling restart, the proxy to which a site has just moved may stop next.
func TestSiteGetsFullReconnectTimeoutEachTimeItsProxyDrains(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		first, second := newFixture(t), newFixture(t)
		at := first
		client := first.client(siteAddress, func() *fixture { return at })
		use := func() (moving <-chan struct{}) {
			c, err := client.Dial(t.Context(), peer.Destination{Node: "control", Proto: peer.ProtoReverse, Identity: at.site})
			if err != nil || !echoes(c, 1) {
				t.Fatalf("cannot open a working connection: %v", err)
			}
			drain(c)
			return entrance.Linger(c)
		}

		use()
		go first.proxy.Leave(t.Context())
		synctest.Wait()

		at = second
		moving := use()
		time.Sleep(2 * time.Second)
		go second.proxy.Leave(t.Context())
		time.Sleep(2 * time.Second)

		if isClosed(moving) {
			t.Error("the site released its connection after 2s without a replacement, want it to wait 3s")
		}
		time.Sleep(time.Second)
		if !isClosed(moving) {
			t.Error("the site still holds its connection after 3s, want it released")
		}
	})
}
