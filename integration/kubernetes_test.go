package integration_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// kubectl sends its token only once, when it opens a stream. Both nodes on the path must renew the session
// with the renewal secret that came with the token.
func TestKubernetesStreamsOutlastSessionRenewals(t *testing.T) {
	t.Parallel()
	mesh := nodetest.Start(t, "eu-west")
	here, there := mesh.In("eu-west"), mesh.AddNode("us-east", "proxy")
	ana := here.SignIn("ana@example.com")
	mesh.Eventually("the leader lists one signed-in user", func() bool { return len(mesh.SignedIn()) == 1 })

	events := make(chan string, 1)
	cluster := mesh.Serve(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Query().Has("watch") {
			for http.NewResponseController(w).Flush() == nil {
				select {
				case e := <-events:
					_, _ = io.WriteString(w, e)
				case <-r.Context().Done():
					return
				}
			}
		} else if c, err := websocket.Accept(w, r, nil); err == nil {
			conn := websocket.NetConn(context.WithoutCancel(r.Context()), c, websocket.MessageBinary)
			_, _ = io.Copy(conn, conn)
			_ = c.CloseNow()
		}
	}))
	mesh.Apply(fmt.Sprintf("{kind: Route, name: echo, hosts: [%s], kubernetes: {}, identity_providers: [dev], "+
		"allow: [{authenticated: true}], upstreams: [{url: %q, region: us-east, ca: %q}]}", nodetest.EchoHost,
		cluster.URL, mesh.CertPEM()))

	client := ana.Client(func(ctx context.Context) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", here.Config().Listen.Proxy)
	})
	pods := here.URL(nodetest.EchoHost, "/api/v1/namespaces/shop/pods")
	cookies := map[string]string{}
	for _, c := range client.Jar.Cookies(&url.URL{Scheme: "https", Host: nodetest.EchoHost}) {
		cookies[c.Name] = c.Value
	}

	client.Jar, client.Timeout = nil, 0
	ctx, cancel := context.WithTimeout(t.Context(), 2*nodetest.Patience)
	defer cancel()
	token := cookies[session.CookieName]
	plugin := http.Header{"Authorization": {"Bearer " + token + "~" + cookies[session.RenewalCookie]}}

	exec := func(h http.Header) net.Conn {
		c, _, err := websocket.Dial(ctx, pods+"/web/exec?command=cat", &websocket.DialOptions{HTTPClient: client,
			HTTPHeader: h})
		if err != nil {
			t.Fatal(err)
		}
		return websocket.NetConn(ctx, c, websocket.MessageBinary)
	}

	shell, withoutSecret := exec(plugin), exec(http.Header{"Authorization": {"Bearer " + token}})
	r, _ := http.NewRequestWithContext(ctx, http.MethodGet, pods+"?watch=true", nil)
	r.Header = plugin
	watch, err := client.Do(r)
	if err != nil || watch.StatusCode != http.StatusOK {
		t.Fatalf("start the watch: got response %v and error %v, want 200", watch, err)
	}
	defer watch.Body.Close()

	requireClosed := func(name string, stream io.Reader) {
		if _, _ = io.Copy(io.Discard, stream); ctx.Err() != nil {
			t.Fatalf("%s is still open, want it closed", name)
		}
	}
	const step = 35 * time.Minute
	for passed := step; passed < 9*time.Hour; passed += step {
		mesh.Drift(step)
		here.Sweep()
		there.Sweep()
		events <- "e"
		_, _ = io.WriteString(shell, "s")
		for name, stream := range map[string]io.Reader{"the watch": watch.Body, "the exec": shell} {
			if _, err := io.ReadFull(stream, make([]byte, 1)); err != nil {
				t.Fatalf("read from %s after %s: got error %v, want the stream to stay open", name, passed, err)
			}
		}
	}
	requireClosed("the exec with only a token", withoutSecret)
	mesh.Revoke(ana)
	requireClosed("the watch", watch.Body)
	requireClosed("the exec", shell)
}
