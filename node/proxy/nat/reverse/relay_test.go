package reverse_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/proxy/nat/reverse"
)

// relayMesh runs the proxies of a plannedMesh and its site-0, without TLS. The site echoes all bytes that
// it receives.
type relayMesh struct {
	*plannedMesh
	t       *testing.T
	proxies map[string]*hub

	mu     sync.Mutex
	spares []net.Conn
	asked  []string // IDs of the relays that callers have dialed
	served []string // "<protocol> <caller address>" of each relayed connection that the site served
}

type hub struct {
	reverse.Pool
	relayer                   *reverse.Relayer
	spares, forProxy, forMesh *memListener
	unreachable, vanished     atomic.Bool // unreachable: the site's dials fail; vanished: callers' dials hang
	crash                     func()
}

// memListener is an in-memory net.Listener.
type memListener struct {
	arrived chan net.Conn
	closed  chan struct{}
}

func newMemListener() *memListener { return &memListener{make(chan net.Conn), make(chan struct{})} }

func (d *memListener) Close() error   { close(d.closed); return nil }
func (d *memListener) Addr() net.Addr { return nil }

func (d *memListener) Accept() (net.Conn, error) {
	select {
	case c := <-d.arrived:
		return c, nil
	case <-d.closed:
		return nil, net.ErrClosed
	}
}

type fromCaller struct{ net.Conn }

func (fromCaller) RemoteAddr() net.Addr { return peer.Address("192.0.2.7:4711") }

func (d *memListener) dial() (net.Conn, error) {
	near, far := net.Pipe()
	select {
	case d.arrived <- fromCaller{far}:
		return near, nil
	case <-d.closed:
		return nil, errors.New("connection refused")
	}
}

// startRelays starts three regions of five proxies. unreachable is the number of proxies, from the start of
// the site's list of relays, that the site cannot reach.
func startRelays(t *testing.T, unreachable int) *relayMesh {
	m := &relayMesh{plannedMesh: newPlannedMesh(3, 5, 1), t: t, proxies: map[string]*hub{}}
	var running sync.WaitGroup
	t.Cleanup(running.Wait)

	for i, r := range m.plan(0).Relays {
		ctx, crash := context.WithCancel(t.Context())
		h := &hub{spares: newMemListener(), forProxy: newMemListener(), forMesh: newMemListener(), crash: crash}
		h.relayer = reverse.NewRelayer(&h.Pool, func(site string) bool { return site == "site-0" }, nil)
		h.unreachable.Store(i < unreachable)
		running.Go(func() { h.Run(ctx, h.spares, func(net.Conn) string { return "site-0" }) })
		running.Go(func() { h.relayer.Run(ctx, h.forProxy, h.forMesh) })
		m.proxies[r.ID] = h
	}

	echo := func(c net.Conn, _ string, greeting []byte) error {
		_, err := c.Write(greeting)
		go func() {
			io.Copy(c, c)
			c.Close()
		}()
		return err
	}

	plan := m.plan(0)
	k := &reverse.Connector{Logger: slog.New(slog.DiscardHandler), Adopt: echo,
		AdoptRelayed: func(c net.Conn, proto string, greeting []byte, caller netip.AddrPort) error {
			m.note(&m.served, proto+" "+caller.String())
			return echo(c, proto, greeting)
		},
		Dial: func(_ context.Context, id string) (net.Conn, error) {
			if h := m.proxies[id]; h != nil && !h.unreachable.Load() {
				c, err := h.spares.dial()
				if err != nil {
					return nil, err
				}
				m.mu.Lock()
				defer m.mu.Unlock()
				m.spares = append(m.spares, c)
				return c, nil
			}
			return nil, errors.New("no route to host")
		}}

	k.Nodes = func() ([]string, <-chan struct{}) { return plan.Wanted(k.Fails), nil }
	running.Go(func() { k.Run(t.Context()) })
	elapse(10 * time.Second)
	return m
}

func (m *relayMesh) note(list *[]string, what string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	*list = append(*list, what)
}

// takeNoted returns and clears the entries that were added to list since the last call.
func (m *relayMesh) takeNoted(list *[]string) (noted []string) {
	synctest.Wait()
	m.mu.Lock()
	defer m.mu.Unlock()
	noted, *list = *list, nil
	return noted
}

// caller returns a Caller for the proxy at this index in the site's list of relays. The site keeps
// connections to the first six.
func (m *relayMesh) caller(place int) *reverse.Caller {
	id := m.plan(0).Relays[place].ID
	return &reverse.Caller{Self: id, Views: m, Planner: &m.planner, Pool: &m.proxies[id].Pool,
		Shake: func(_ context.Context, c net.Conn, _, _ string) (net.Conn, error) { return c, nil },
		Dial: func(ctx context.Context, proto, relay string) (net.Conn, error) {
			m.note(&m.asked, relay)
			switch h := m.proxies[relay]; {
			case h.vanished.Load():
				<-ctx.Done()
				return nil, ctx.Err()
			case proto == peer.ProtoRelayMesh:
				return h.forMesh.dial()
			default:
				return h.forProxy.dial()
			}
		}}
}

func (m *relayMesh) dial(dial func(context.Context, string) (net.Conn, error)) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(m.t.Context(), 5*time.Second)
	defer cancel()
	c, err := dial(ctx, "site-0")
	if err == nil {
		m.t.Cleanup(func() { c.Close() })
	}
	return c, err
}

func (m *relayMesh) reaches(dial func(context.Context, string) (net.Conn, error), within time.Duration) net.Conn {
	m.t.Helper()
	began := time.Now()
	c, err := m.dial(dial)
	if err != nil || time.Since(began) > within {
		m.t.Fatalf("dial to the site took %s with error %v, want success within %v", time.Since(began), err, within)
	}
	if err := echoes(c); err != nil {
		m.t.Fatal(err)
	}
	return c
}

func echoes(c net.Conn) error {
	sent, got := bytes.Repeat([]byte("0123456"), 6000), make([]byte, 42000)
	go c.Write(sent)
	if _, err := io.ReadFull(c, got); err != nil || !bytes.Equal(sent, got) {
		return errors.Join(err, errors.New("the site has not sent back the same"))
	}
	return nil
}

func watchRetire(c net.Conn) *atomic.Bool {
	var retired atomic.Bool
	c.(interface{ OnRetire(func()) }).OnRetire(func() { retired.Store(true) })
	return &retired
}

func inBubble(t *testing.T, unreachable int, test func(*testing.T, *relayMesh)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) { test(t, startRelays(t, unreachable)) })
}

func TestCallerUsesDirectConnectionOrElseRelayInItsRegion(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, m *relayMesh) {
		for place := range 15 {
			c := m.caller(place)
			m.reaches(c.DialProxy, 0)
			asked, served := m.takeNoted(&m.asked), m.takeNoted(&m.served)
			if place < 6 && len(asked) > 0 || place >= 6 && (len(asked) != 1 ||
				regionOf(asked[0]) != regionOf(c.Self) || served[0] != peer.ProtoProxy+" 192.0.2.7:4711") {
				t.Errorf("%s dialed the relays %v, and the site served %v; want no relay if the caller has its own connection, and otherwise one relay of its region",
					c.Self, asked, served)
			}
		}

		m.reaches(m.caller(14).DialMesh, 0)
		if served := m.takeNoted(&m.served); !strings.HasPrefix(served[0], peer.ProtoMesh) {
			t.Errorf("DialMesh was served as %v, want the mesh protocol", served)
		}
	})
}

func TestCallerFindsAndRemembersOnlyRelayConnectedToSite(t *testing.T) {
	inBubble(t, 14, func(t *testing.T, m *relayMesh) {
		c := m.caller(0)
		m.reaches(c.DialProxy, 0)
		m.takeNoted(&m.asked)

		conn := m.reaches(c.DialProxy, 0)
		if asked := m.takeNoted(&m.asked); len(asked) != 1 {
			t.Errorf("relays dialed for the second connection = %v, want only the known relay", asked)
		}

		retired := watchRetire(conn)
		m.proxies[c.Self].unreachable.Store(false)
		elapse(10 * time.Second)
		if !retired.Load() || echoes(conn) != nil {
			t.Error("after the caller got its own connection, the relayed one is not retired or stopped working; want it retired but usable")
		}
	})
}

func TestCallerFailsOverFromCrashedOrVanishedRelay(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, m *relayMesh) {
		c := m.caller(14)
		conn := m.reaches(c.DialProxy, 0)

		m.proxies[m.takeNoted(&m.asked)[0]].crash()
		synctest.Wait()
		if echoes(conn) == nil {
			t.Error("the connection still works after its relay crashed, want it closed")
		}

		m.reaches(c.DialProxy, 0)
		m.takeNoted(&m.asked)
		m.reaches(c.DialProxy, 0)

		m.proxies[m.takeNoted(&m.asked)[0]].vanished.Store(true)
		m.reaches(c.DialProxy, 500*time.Millisecond)
		m.reaches(c.DialProxy, 0)
	})
}

func TestRelayWaitsForReconnectingSite(t *testing.T) {
	inBubble(t, 14, func(t *testing.T, m *relayMesh) {
		c := m.caller(10)
		m.mu.Lock()
		for _, spare := range m.spares {
			spare.Close()
		}
		m.mu.Unlock()

		var callers sync.WaitGroup
		for range 3 { // the first caller finds the spare connections closed
			callers.Go(func() { m.reaches(c.DialProxy, time.Second) })
			elapse(time.Millisecond)
		}
		callers.Wait()
	})
}

func TestLeavingRelayWaitsForOpenConnections(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, m *relayMesh) {
		c := m.caller(14)
		conn := m.reaches(c.DialProxy, 0)
		relay, retired := m.proxies[m.takeNoted(&m.asked)[0]].relayer, watchRetire(conn)

		var left atomic.Bool
		go func() {
			relay.Leave(t.Context())
			left.Store(true)
		}()

		elapse(5 * time.Second)
		err := echoes(conn)
		synctest.Wait()
		if err != nil || !retired.Load() || left.Load() {
			t.Errorf("retired = %t, relay left = %t, echo error = %v; want a retired but working connection, and the relay still waiting",
				retired.Load(), left.Load(), err)
		}

		m.reaches(c.DialProxy, 0)
		conn.Close()
		elapse(time.Second)
		if !left.Load() {
			t.Error("the relay still waits after its last connection closed, want Leave to return")
		}
	})
}

func TestRelayRefusesConnectionsAboveLimit(t *testing.T) {
	for name, limits := range map[string][2]int{"in all": {2, 100}, "for one site": {100, 2}} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, 14, func(t *testing.T, m *relayMesh) {
				m.proxies[m.plan(0).Relays[14].ID].relayer.Limit(limits[0], limits[1])
				c := m.caller(10)
				first := m.reaches(c.DialProxy, 0)
				m.reaches(c.DialProxy, 0)

				if _, err := m.dial(c.DialProxy); err == nil {
					t.Error("a third connection succeeded, want it refused at the limit of 2")
				}

				first.Close()
				elapse(time.Second)
				m.reaches(c.DialProxy, 0)
			})
		})
	}
}

func TestProbesAreAnsweredByRelayAndBackOffAfterFailure(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, m *relayMesh) {
		c := m.caller(14)
		if _, err := m.dial(c.Probe); err != nil || len(m.takeNoted(&m.served)) > 0 {
			t.Errorf("the probe failed or reached the site (error: %v), want it answered by the relay", err)
		}

		for _, h := range m.proxies {
			h.vanished.Store(true)
		}
		if _, err := m.dial(c.Probe); err == nil || !strings.Contains(err.Error(), "no relay can reach it: relay r") {
			t.Errorf("Probe with all relays gone: got error %v, want \"no relay can reach it\"", err)
		}

		for _, h := range m.proxies {
			h.vanished.Store(false)
		}
		m.takeNoted(&m.asked)
		if _, err := m.dial(c.Probe); err == nil || len(m.takeNoted(&m.asked)) > 0 {
			t.Error("a probe right after a failure succeeded or dialed a relay, want it to fail without dialing")
		}

		elapse(2 * time.Second)
		if _, err := m.dial(c.Probe); err != nil || len(m.takeNoted(&m.served)) != 1 {
			t.Errorf("the first probe after a failure did not reach the site (error: %v), want an end-to-end probe", err)
		}
	})
}

func TestProbingManyUnreachableSitesDialsFewRelaysPerSite(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const sites, others = 200, 14
		m := newPlannedMesh(3, 5, sites)
		var asked atomic.Int32
		c := &reverse.Caller{Self: m.plan(0).Relays[14].ID, Views: m, Planner: &m.planner, Pool: &reverse.Pool{},
			Dial: func(context.Context, string, string) (net.Conn, error) {
				asked.Add(1)
				return nil, errors.New("connection refused")
			}}

		countRelayDials := func(dial func(context.Context, string) (net.Conn, error), from, to int) int32 {
			var dials sync.WaitGroup
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			defer cancel()
			for i := from; i < to; i++ {
				dials.Go(func() {
					if _, err := dial(ctx, fmt.Sprint("site-", i)); !strings.Contains(fmt.Sprint(err), "refused") {
						t.Errorf("dial to site-%d: got error %v, want connection refused", i, err)
					}
				})
			}
			dials.Wait()
			return asked.Swap(0)
		}

		if n := countRelayDials(c.Probe, 2, sites); n > 2*sites {
			t.Errorf("probes of %d sites dialed %d relays, want at most 2 per site", sites, n)
		}
		if n := countRelayDials(c.DialProxy, 1, 2); n != others {
			t.Errorf("a request dialed %d relays, want all %d", n, others)
		}

		elapse(2 * time.Second)
		if n := countRelayDials(c.Probe, 0, 1); n != others {
			t.Errorf("a probe 2s later dialed %d relays, want all %d", n, others)
		}
	})
}

func TestSiteMarkedDownIsDialedForRequestsButNotForProbes(t *testing.T) {
	inBubble(t, 0, func(t *testing.T, m *relayMesh) {
		m.change("site-0", func(n *keyring.Node) { n.Silent = true })
		c := m.caller(14)
		if _, err := m.dial(c.Probe); err == nil || len(m.takeNoted(&m.asked)) > 0 {
			t.Error("a probe of a silent site succeeded or dialed relays, want it to fail without dialing")
		}
		m.reaches(c.DialProxy, 0)
	})
}

// A site closes the connection after it has sent its response, although the caller may still be sending.
func TestResponseIsCompleteWhenSiteClosesEarly(t *testing.T) {
	t.Parallel()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	caller, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer caller.Close()
	atRelay, err := l.Accept()
	if err != nil {
		t.Fatal(err)
	}

	site, toSite := net.Pipe()
	go reverse.Join(atRelay, toSite)

	const size = 4 << 20
	go func() {
		site.Write(make([]byte, size))
		site.Close()
	}()
	go io.Copy(caller, bytes.NewReader(make([]byte, size)))

	if n, err := io.Copy(io.Discard, reverse.Framed(caller, nil)); n != size || err != nil {
		t.Errorf("the caller received %d bytes, want %d (error: %v)", n, size, err)
	}
}

type connWithReader struct {
	net.Conn
	from io.Reader
}

func (r connWithReader) Read(p []byte) (int, error) { return r.from.Read(p) }

func FuzzRelayedBytes(f *testing.F) {
	f.Add([]byte("c\x04site"))
	f.Add([]byte("\x00\x02hi\x00\x00\x00\x01!"))
	f.Fuzz(func(t *testing.T, data []byte) {
		if _, site, err := reverse.ReadRequest(bytes.NewReader(data)); err == nil && site != string(data[2:][:data[1]]) {
			t.Errorf("ReadRequest returned the site %q, want the length-prefixed name from the input", site)
		}

		whole, _ := io.ReadAll(reverse.Framed(connWithReader{from: bytes.NewReader(data)}, func() {}))
		slow := reverse.Framed(connWithReader{from: iotest.TimeoutReader(iotest.OneByteReader(bytes.NewReader(data)))}, func() {})
		before, _ := io.ReadAll(slow)
		after, _ := io.ReadAll(slow)
		if !bytes.Equal(whole, slices.Concat(before, after)) {
			t.Errorf("read %q in one pass, but %q and %q before and after a timeout; want the same bytes",
				whole, before, after)
		}
	})
}

func elapse(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}
