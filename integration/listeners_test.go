package integration_test

import (
	"context"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/loopback"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

func TestListenersHandleProxyProtocolAndHTTPRedirect(t *testing.T) {
	t.Parallel()
	loopback.Require(t, "127.0.0.7", "127.0.0.8")
	mesh := nodetest.Start(t, "eu-west")
	eu := mesh.In("eu-west")
	ana := eu.SignIn("ana@example.com")

	eu.Stop()
	const balancer, other = "127.0.0.7", "127.0.0.8"
	eu.Configure(func(c *node.Config) {
		c.Listen.HTTP, c.Listen.Ops = nodetest.Addresses(t)(), nodetest.Addresses(t)()
		c.Listen.ProxyProtocol = []string{balancer + "/32"}
	})
	eu.Start()
	eu.AwaitReady()

	for name, tc := range map[string]struct{ from, header, want string }{
		"version 1": {balancer, "PROXY TCP4 203.0.113.7 10.0.0.1 51000 443\r\n", "203.0.113.7"},
		"IPv6":      {balancer, "PROXY TCP6 2001:db8::7 2001:db8::1 51000 443\r\n", "2001:db8::7"},
		"version 2": {balancer, "\r\n\r\n\x00\r\nQUIT\n\x21\x11\x00\x0c\xcb\x00\x71\x07\x0a\x00\x00\x01\xc7\x38\x01\xbb",
			"203.0.113.7"},
		"health check":        {balancer, "\r\n\r\n\x00\r\nQUIT\n\x20\x00\x00\x00", balancer},
		"no header":           {balancer, "", ""},
		"nobody else has one": {other, "", other},
		"a stranger's":        {other, "PROXY TCP4 203.0.113.7 10.0.0.1 51000 443\r\n", ""},
	} {
		client := ana.Client(func(ctx context.Context) (net.Conn, error) {
			d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(tc.from)}}
			c, err := d.DialContext(ctx, "tcp", eu.Config().Listen.Proxy)
			if err == nil {
				_, err = io.WriteString(c, tc.header)
			}
			return c, err
		})
		res, err := client.Get(eu.URL(nodetest.EchoHost, "/whoami"))
		if err != nil {
			if tc.want != "" {
				t.Errorf("%s: the request failed with %v, want success", name, err)
			}
			continue
		}
		text, err := io.ReadAll(res.Body)
		res.Body.Close()
		if err != nil || tc.want == "" || !strings.Contains(string(text), `"`+tc.want+`"`) {
			t.Errorf("%s: got %s with body %q (error: %v), want the client address %q (a refused connection if that is empty)",
				name, res.Status, text, err, tc.want)
		}
	}

	for name, header := range map[string]string{"with": "\r\n\r\n\x00\r\nQUIT\n\x20\x00\x00\x00", "without": ""} {
		d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(balancer)}}
		c, err := d.DialContext(t.Context(), "tcp", eu.Config().Listen.Ops)
		if err != nil {
			t.Fatal(err)
		}
		_, _ = io.WriteString(c, header+"GET /healthz HTTP/1.0\r\n\r\n")
		if text, err := io.ReadAll(c); !strings.HasPrefix(string(text), "HTTP/1.0 200") {
			t.Errorf("health check %s a PROXY header: got %q and error %v, want status 200", name, text, err)
		}
		c.Close()
	}

	plain := http.Client{CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }}
	for host, want := range map[string]string{"echo.example.com": "https://echo.example.com/a%2fb?c",
		"echo.example.com:80": "https://echo.example.com/a%2fb?c", "[::1]:80": "https://[::1]/a%2fb?c"} {
		r, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+eu.Config().Listen.HTTP+"/a%2fb?c", nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Host = host
		res, err := plain.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		res.Body.Close()
		if got := res.Header.Get("Location"); res.StatusCode != http.StatusPermanentRedirect || got != want {
			t.Errorf("plain HTTP request for the host %s: got %s to %s, want 308 to %s", host, res.Status, got, want)
		}
	}
}
