package integration_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestMeshWorksOverIPv6(t *testing.T) {
	t.Parallel()
	if l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "[::1]:0"); err != nil {
		t.Skip("this machine has no IPv6")
	} else {
		l.Close()
	}

	mesh := nodetest.StartOn(t, "::1", "eu-west", "us-east", "ap-south")
	eu, us := mesh.In("eu-west"), mesh.In("us-east")
	edge := mesh.AddNodeWith("edge", nodetest.NodeOptions{Region: "us-east"})
	ana, bob := eu.SignIn("ana@example.com"), us.SignIn("bob@example.com")
	us.EventuallyServes(ana)

	denial := mesh.SignDenial(keyring.Denial{Kind: keyring.DenySubject, Value: bob.Subject, Reason: "left"})
	mesh.Eventually("gossip reaches the other node of the region", func() bool {
		got, err := edge.Deny(denial)
		return err == nil && slices.Contains(got.PassedOn, "us-east-1")
	})
	us.EventuallyRefuses(bob)

	mesh.Apply(strings.NewReplacer(
		"name: mesh\n", "name: mesh\ntrusted_proxies: ['2001:db8:1::/48']\n",
		"{authenticated: true}", "{authenticated: true, ips: ['2001:db8:2::/48']}",
	).Replace(mesh.Configuration()))
	us.Serves(ana, http.StatusForbidden)

	eu.Stop()
	eu.Configure(func(c *node.Config) {
		_, port, err := net.SplitHostPort(c.Listen.Proxy)
		if err != nil {
			t.Fatal(err)
		}
		c.Advertise.Proxy, c.Listen.Proxy = c.Listen.Proxy, "[::]:"+port
		c.Listen.HTTP = strings.Replace(nodetest.Addresses(t)(), "127.0.0.1", "[::]", 1)
		c.Listen.ProxyProtocol = []string{"::1/128"}
	})
	eu.Start()
	eu.AwaitReady()

	for name, tc := range map[string]struct {
		from, chain string
		status      int
		forwarded   string
	}{
		"a user":                  {"2001:db8:2::7", "", 200, "2001:db8:2::7"},
		"a user elsewhere":        {"2001:db8:3::7", "2001:db8:2::7", 403, ""},
		"behind a trusted proxy":  {"2001:db8:1::1", "2001:db8:2::7", 200, "2001:db8:2::7, 2001:db8:1::1"},
		"with brackets":           {"2001:db8:1::1", "[2001:db8:2::7]", 200, "[2001:db8:2::7], 2001:db8:1::1"},
		"with brackets and port":  {"2001:db8:1::1", "[2001:db8:2::7]:51000", 200, "[2001:db8:2::7]:51000, 2001:db8:1::1"},
		"elsewhere with brackets": {"2001:db8:1::1", "[2001:db8:3::7]:51000", 403, ""},
	} {
		client := ana.Client(func(ctx context.Context) (net.Conn, error) {
			return dialWithProxyHeader(ctx, tc.from, eu.Config().Advertise.Proxy)
		})
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, eu.URL(nodetest.EchoHost, "/whoami"), nil)
		if err != nil {
			t.Fatal(err)
		}
		if tc.chain != "" {
			r.Header.Set("X-Forwarded-For", tc.chain)
		}

		res, err := client.Do(r)
		if err != nil {
			t.Errorf("%s: the request failed: %v", name, err)
			continue
		}
		text, err := io.ReadAll(res.Body)
		res.Body.Close()
		if err != nil || res.StatusCode != tc.status || !strings.Contains(string(text), `"`+tc.forwarded) {
			t.Errorf("%s: got %s with body %q (error: %v), want %d and the forwarded addresses %q",
				name, res.Status, text, err, tc.status, tc.forwarded)
		}
	}

	plain := http.Transport{DialContext: func(ctx context.Context, _, address string) (net.Conn, error) {
		return dialWithProxyHeader(ctx, "2001:db8:2::7", address)
	}}
	at := strings.Replace(eu.Config().Listen.HTTP, "[::]", "[::1]", 1)
	r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+at+"/a", nil)
	if err != nil {
		t.Fatal(err)
	}

	res, err := plain.RoundTrip(r)
	if err != nil {
		t.Fatal(err)
	}
	res.Body.Close()
	if got := res.Header.Get("Location"); got != "https://[::1]/a" {
		t.Errorf("redirect from the plain HTTP listener = %q, want https://[::1]/a", got)
	}
}

// dialWithProxyHeader connects to address as a load balancer would, and sends a PROXY header that names the
// user's IP address.
func dialWithProxyHeader(ctx context.Context, user, address string) (net.Conn, error) {
	c, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err == nil {
		_, err = io.WriteString(c, "PROXY TCP6 "+user+" 2001:db8::1 51000 443\r\n")
	}
	return c, err
}
