package e2e_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestTunnelKeepsOrderBetweenReleases opens tunnels across regions in which the client, the near proxy and the far
// proxy run the current build or the previous release.
func TestTunnelKeepsOrderBetweenReleases(t *testing.T) {
	t.Parallel()
	old, current := harness.Released(t), harness.Binary(t)
	m := harness.StartMixedMesh(t, old)
	oldProxy, newProxy := m.Named("ctl-eu"), m.Named("ctl-ap")
	newProxy.Restart(current)
	m.IsHealthy()

	ports, routes := map[*harness.MixedNode]string{}, ""
	for _, far := range []*harness.MixedNode{oldProxy, newProxy} {
		ports[far] = serveTCPEcho(t)
		routes += fmt.Sprintf("---\n{kind: Route, name: tcp-%s, hosts: [%s], identity_providers: [dev], "+
			"upstreams: [{url: 'tcp://127.0.0.1:%s', region: %[1]s}], allow: [{authenticated: true}]}\n",
			far.Region, harness.MixedAppHost, ports[far])
	}
	m.By(old).Run("apply", "-f", m.Write("tcp.yaml", routes), "--wait")
	token := oldProxy.SignsIn().Cookie.Value

	data := make([]byte, 3<<20)
	rand.Read(data)
	for near, far := range map[*harness.MixedNode]*harness.MixedNode{oldProxy: newProxy, newProxy: oldProxy} {
		// connect succeeds only if the half-close and the Close frame follow all data, in both directions.
		for _, client := range []string{old, current} {
			cmd := exec.CommandContext(t.Context(), client, "connect", harness.MixedAppHost+":"+ports[far],
				"--token-file", m.Write("token", token), "--timeout=2m")
			cmd.Env = append(harness.WithProxy(m.Env, serveHTTPSProxyTo(t, near)),
				"SSL_CERT_FILE="+m.Write("ca.pem", string(m.CA.CertPEM())))
			var stderr bytes.Buffer
			cmd.Stdin, cmd.Stderr = bytes.NewReader(data), &stderr

			if got, err := cmd.Output(); err != nil || !bytes.Equal(got, data) {
				t.Errorf("%s through %s to %s: %d bytes came back (error: %v: %s), want the %d that were sent",
					filepath.Dir(client), near.Name, far.Name, len(got), err, &stderr, len(data))
			}
		}

		config := m.ClientConfig(near.Dial)
		config.NoHTTP2 = true
		client := &http.Client{Transport: tunnel.Transport{RoundTripper: dev.Client(config).Transport}}
		ws, _, err := websocket.Dial(t.Context(), "https://"+harness.MixedAppHost+resource.TunnelPrefix+ports[far],
			&websocket.DialOptions{HTTPClient: client, HTTPHeader: http.Header{"Authorization": {"Bearer " + token}}})
		if err != nil {
			t.Fatal(err)
		}
		if err := echoBetweenPings(t.Context(), ws, data); err != nil {
			t.Errorf("pings through %s to %s: %v", near.Name, far.Name, err)
		}
	}
}

// echoBetweenPings sends data through a tunnel to an echo server, with a ping after each message. The echo, the
// half-close and the Close frame must come back in that order.
func echoBetweenPings(ctx context.Context, ws *websocket.Conn, data []byte) error {
	ctx, cancel := context.WithTimeout(ctx, harness.DoneWithin)
	defer cancel()
	defer ws.CloseNow()
	ws.SetReadLimit(-1)

	sent := make(chan error, 1)
	go func() {
		var err error
		for rest := data; len(rest) > 0 && err == nil; rest = rest[32<<10:] {
			if err = ws.Write(ctx, websocket.MessageBinary, rest[:32<<10]); err == nil {
				err = ws.Ping(ctx)
			}
		}
		if err == nil {
			err = ws.Write(ctx, websocket.MessageText, []byte("end"))
		}
		sent <- err
	}()

	var got []byte
	for {
		_, message, err := ws.Read(ctx)
		got = append(got, message...)
		if err == nil {
			continue
		}

		if !bytes.Equal(got, fmt.Appendf(nil, "%send", data)) || websocket.CloseStatus(err) != websocket.StatusNormalClosure {
			return fmt.Errorf("received %d bytes and then %w; want %d, the half-close, and a Close frame", len(got), err, len(data))
		}
		return <-sent
	}
}

// serveTCPEcho runs an echo server, and returns its port.
func serveTCPEcho(t *testing.T) string {
	l := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { l.Close() })
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			go func() {
				defer c.Close()
				_, _ = io.Copy(c, c)
			}()
		}
	}()
	return port(l.Addr().String())
}

// serveHTTPSProxyTo runs an HTTPS proxy that connects every client to the node, and returns its URL.
func serveHTTPSProxyTo(t *testing.T, n *harness.MixedNode) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		node, err := n.Dial(r.Context())
		if err != nil {
			http.Error(w, err.Error(), http.StatusBadGateway)
			return
		}
		defer node.Close()
		client, _, err := http.NewResponseController(w).Hijack()
		if err != nil {
			return
		}
		defer client.Close()

		_, _ = io.WriteString(client, "HTTP/1.1 200 OK\r\n\r\n")
		go func() {
			_, _ = io.Copy(node, client)
			_ = node.(*net.TCPConn).CloseWrite()
		}()
		_, _ = io.Copy(client, node)
	}))
	t.Cleanup(server.Close)
	return server.URL
}
