package upstream_test

import (
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/testkit/dns"
	"github.com/iapmesh/iapmesh/testkit/loopback"
)

// startDNS starts a DNS server, and returns it with a pool that uses it.
func startDNS(t *testing.T) (*dns.Server, *upstream.Pool) {
	t.Helper()
	s, err := dns.Listen(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	go s.Run()
	p := newPool(t)
	p.Resolver, p.Every = s.Resolver(), time.Millisecond
	return s, p
}

// instances starts one application instance on each address, all on the same port. Each instance responds
// with its address.
func instances(t *testing.T, kind string, addresses ...string) (port string, all []*httptest.Server) {
	t.Helper()
	loopback.Require(t, addresses...)
	port = "0"
	for attempt := 0; len(all) < len(addresses); attempt++ {
		address := addresses[len(all)]
		l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", net.JoinHostPort(address, port))
		if err != nil {
			if attempt > 50 {
				t.Fatal(err)
			}
			for _, s := range all { // another process uses this port on this address, so start over
				s.Close()
			}
			port, all = "0", nil
			continue
		}

		_, port, _ = net.SplitHostPort(l.Addr().String())
		s := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			fmt.Fprint(w, address)
		}))
		s.Listener.Close()
		s.Listener = l

		switch kind {
		case "https":
			s.EnableHTTP2 = true
			s.StartTLS()
		case "h2c":
			s.Config.Protocols = new(http.Protocols)
			s.Config.Protocols.SetUnencryptedHTTP2(true)
			s.Start()
		default:
			s.Start()
		}
		t.Cleanup(s.Close)
		all = append(all, s)
	}
	return port, all
}

// A name's addresses may change at any time. Steady traffic must not keep requests on the old addresses,
// and every current address must get requests, also over HTTP/2.
func TestRequestsAreSpreadOverCurrentDNSAddressesOfUpstream(t *testing.T) {
	t.Parallel()
	for _, kind := range []string{"http", "https", "h2c"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			dns, pool := startDNS(t)
			port, all := instances(t, kind, "127.0.0.1", "127.0.0.2", "127.0.0.3")
			m := member(kind+"://app.example.com:"+port, "")
			if kind == "https" {
				m.CA = caOf(all[0])
			}
			g := pool.Group("", []upstream.Member{m})

			wantServedBy := func(what string, want ...string) {
				t.Helper()
				got := map[string]int{}
				for range 100 {
					answer, _, err := send(t, g, http.MethodGet, "")
					if err != nil {
						t.Fatalf("%s: request failed: %v", what, err)
					}
					got[answer]++
				}
				for _, address := range want {
					if got[address] < 10 {
						t.Errorf("%s: requests by address = %v, want at least 10 for %s", what, got, address)
					}
				}
				if len(got) != len(want) {
					t.Errorf("%s: requests by address = %v, want only %v", what, got, want)
				}
			}

			dns.Set("127.0.0.1", "127.0.0.2")
			wantServedBy("two addresses", "127.0.0.1", "127.0.0.2")

			dns.Set("127.0.0.2", "127.0.0.3")
			pool.Check(t.Context(), []*upstream.Group{g})
			wantServedBy("one is new", "127.0.0.2", "127.0.0.3")

			dns.Fail()
			pool.Check(t.Context(), []*upstream.Group{g})
			wantServedBy("DNS fails", "127.0.0.2", "127.0.0.3")

			all[1].Close()
			wantServedBy("one address refuses", "127.0.0.3")
			if !g.Upstreams()[0].Healthy() {
				t.Error("the upstream was ejected although one of its addresses responds")
			}

			all[2].Close()
			dns.Set("127.0.0.1")
			wantServedBy("all have moved, and nobody has looked it up", "127.0.0.1")
		})
	}
}

// Many applications listen only on IPv4, although their host also has an IPv6 address.
func TestUnreachableIPv6AddressOfNameIsSkipped(t *testing.T) {
	t.Parallel()
	dns, pool := startDNS(t)
	dns.Set("::1", "127.0.0.1")
	port, _ := instances(t, "http", "127.0.0.1")
	g := pool.Group("", []upstream.Member{member("http://app.example.com:"+port, "")})
	for range 20 {
		if got, _, err := send(t, g, http.MethodPost, "x"); got != "127.0.0.1" {
			t.Fatalf("response = %q, error %v; want it from 127.0.0.1", got, err)
		}
		if !g.Pick().Healthy() {
			t.Fatal("Pick returned an unhealthy address, want the IPv4 address")
		}
	}
}

// An unused name is not resolved. A name that does not exist fails like an upstream that is down.
func TestUpstreamNameIsResolvedOnlyWhenRequestNeedsIt(t *testing.T) {
	t.Parallel()
	dns, pool := startDNS(t)
	g := pool.Group("", []upstream.Member{member("http://app.example.com", "")})
	pool.Check(t.Context(), []*upstream.Group{g})
	if n := dns.Asked(); n != 0 {
		t.Errorf("DNS lookups without a request = %d, want 0", n)
	}

	dns.Set()
	_, _, err := send(t, g, http.MethodGet, "")
	if f := g.Upstreams()[0].Failure(); err == nil || f.Err == nil || !strings.Contains(f.Err.Error(), "no such host") {
		t.Errorf("request error %v, upstream failure %v; want an error and \"no such host\"", err, f.Err)
	}
}

// Given the ID of one address of a name, another node finds the same address.
func TestUpstreamAddressIDResolvesToSameAddressOnOtherNodes(t *testing.T) {
	t.Parallel()
	dns, one := startDNS(t)
	dns.Set("127.0.0.1", "127.0.0.2", "127.0.0.3")
	port, _ := instances(t, "http", "127.0.0.1", "127.0.0.2", "127.0.0.3")
	other := newPool(t)
	other.Resolver = one.Resolver
	members := []upstream.Member{member("http://app.example.com:"+port, "eu")}
	groups := []*upstream.Group{one.Group("eu", members), other.Group("us", members)}

	for range 10 {
		want, u, err := send(t, groups[0], http.MethodGet, "")
		if err != nil {
			t.Fatal(err)
		}

		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://example.com/", nil)
		if err != nil {
			t.Fatal(err)
		}
		found := groups[1].Find(t.Context(), groups[0].ID(u))
		if found == nil {
			t.Fatalf("the other node did not find the address %s by its ID", want)
		}

		res, found, err := groups[1].Do(r, found)
		if got := readOutcome(res, err); got.Body != want {
			t.Errorf("the other node reached %q, want the same address %q", got.Body, want)
		}
		found.Done()
	}
}

func TestFollowPicksSameReplacementAddressOnEveryNode(t *testing.T) {
	t.Parallel()
	dns, pool := startDNS(t)
	dns.Set("127.0.0.1")
	port, _ := instances(t, "http", "127.0.0.1", "127.0.0.2", "127.0.0.3")
	groupOf := func(host string) *upstream.Group { // like a node that has not resolved the name yet
		p := newPool(t)
		p.Resolver = pool.Resolver
		return p.Group("eu", []upstream.Member{member("http://"+host+":"+port, "eu")})
	}

	first := groupOf("app.example.com")
	_, u, err := send(t, first, http.MethodGet, "")
	if err != nil {
		t.Fatal(err)
	}

	id, chosen := first.ID(u), map[string]bool{}
	for _, answer := range [][]string{{"127.0.0.2", "127.0.0.3"}, {"127.0.0.3", "127.0.0.2"}} {
		dns.Set(answer...)
		g := groupOf("app.example.com")
		chosen[g.ID(g.Follow(t.Context(), id))] = true
	}
	if len(chosen) != 1 || chosen[""] || chosen[id] {
		t.Errorf("after %s disappeared, nodes chose %v; want the same new address on all", id, chosen)
	}

	if groupOf("other.example.com").Follow(t.Context(), id) != nil {
		t.Error("Follow returned an address of another name, want nil")
	}

	dns.Set("127.0.0.3", "127.0.0.2", "127.0.0.1")
	if g := groupOf("app.example.com"); g.ID(g.Follow(t.Context(), id)) != id {
		t.Error("Follow moved away from an address that the name still has")
	}
}
