package entrance_test

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/proxy/nat/entrance"
)

func env(values map[string]string) func(string) string {
	return func(name string) string { return values[name] }
}

func TestClientDialsDirectlyOrThroughHTTPSProxy(t *testing.T) {
	t.Parallel()
	const direct = "192.0.2.1:443 [2001:db8::1]:443"
	for _, c := range []struct {
		env  map[string]string
		want string // dialed addresses; empty if NewClient must reject the environment
	}{
		{nil, direct},
		{map[string]string{"HTTP_PROXY": "http://squid:3128"}, direct},
		{map[string]string{"HTTPS_PROXY": "squid:3128"}, "squid:3128"},
		{map[string]string{"HTTPS_PROXY": "http://squid:3128 "}, "squid:3128"},
		{map[string]string{"https_proxy": "http://u:secret@squid/"}, "squid:80"},
		{map[string]string{"HTTPS_PROXY": "https://squid", "NO_PROXY": "other.test"}, "squid:443"},
		{map[string]string{"HTTPS_PROXY": "squid:3128", "NO_PROXY": "a.example,.test"}, direct},
		{map[string]string{"HTTPS_PROXY": "socks5://u:secret@squid:1080"}, ""},
		{map[string]string{"HTTPS_PROXY": "http://u:12#secret@squid:3128"}, ""},
		{map[string]string{"HTTPS_PROXY": "http://u:12/secret@squid:3128"}, ""},
		{map[string]string{"HTTPS_PROXY": "http://u:%secret@squid:3128"}, ""},
	} {
		var dialed []string
		client, err := entrance.NewClient(entrance.ClientConfig{Address: "sites.test:443", Getenv: env(c.env),
			LookupHost: func(context.Context, string) ([]string, error) {
				return []string{"2001:db8::1", "192.0.2.1"}, nil
			},
			NetDial: func(_ context.Context, _, addr string) (net.Conn, error) {
				dialed = append(dialed, addr)
				return nil, errors.New("refused")
			}})

		if err == nil {
			_, err = client.Dial(t.Context(), peer.Destination{})
		}
		if got := strings.Join(dialed, " "); got != c.want || strings.Contains(err.Error(), "secret") {
			t.Errorf("environment %v: dialed %q, want %q, and no password in the error: %v", c.env, got, c.want, err)
		}
	}
}

func TestDialErrorsSuggestRemedy(t *testing.T) {
	t.Parallel()
	serve := func(config *tls.Config, h http.HandlerFunc) string {
		s := httptest.NewUnstartedServer(h)
		s.Config.ErrorLog, s.TLS = log.New(io.Discard, "", 0), config
		if config != nil {
			s.StartTLS()
		} else {
			s.Start()
		}
		t.Cleanup(s.Close)
		return s.Listener.Addr().String()
	}

	squid := serve(nil, func(w http.ResponseWriter, r *http.Request) {
		switch {
		case r.Header.Get("Proxy-Authorization") != "Basic dTpzZWNyZXRA": // u:secret@
			w.WriteHeader(http.StatusProxyAuthRequired)
		case r.Host != "down.test:443":
			w.WriteHeader(http.StatusForbidden)
		default:
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})

	for _, c := range []struct{ address, proxy, want string }{
		{serve(&tls.Config{}, nil), "", "without terminating TLS"},
		{serve(&tls.Config{NextProtos: []string{}}, nil), "", "without terminating TLS"},
		{squid, "", "Check the name and port"},
		{"misspelt.test:443", "", "look up its name"},
		{"sites.test:443", squid, "add them to HTTPS_PROXY"},
		{"sites.test:443", "u:secret@" + squid, "rejected the username and password"},
		{"sites.test:443", "u:secret%40@" + squid, "allow CONNECT to sites.test:443"},
		{"down.test:443", "u:secret%40@" + squid, "could not connect (503)"},
		{"sites.test:443", "https://u:secret@" + serve(&tls.Config{}, nil), "certificate"},
	} {
		client, err := entrance.NewClient(entrance.ClientConfig{Address: c.address,
			Getenv: env(map[string]string{"HTTPS_PROXY": c.proxy}),
			LookupHost: func(_ context.Context, host string) ([]string, error) {
				if net.ParseIP(host) == nil {
					return nil, errors.New("no such host")
				}
				return []string{host}, nil
			}})
		if err != nil {
			t.Fatal(err)
		}

		_, err = client.Dial(t.Context(), peer.Destination{})
		if !fault.Is(err, fault.Unavailable) || !strings.Contains(err.Error(), c.want) ||
			strings.Contains(err.Error(), "secret") {
			t.Errorf("Dial to %s through the proxy %q: got error %v, want Unavailable that contains %q and no password",
				c.address, c.proxy, err, c.want)
		}
	}
}
