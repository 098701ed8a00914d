package proxy_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestKubectlTerminalIsToldOfShutdownByEitherProxy(t *testing.T) {
	t.Parallel()
	for _, stops := range []string{"near", "far"} {
		t.Run(stops, func(t *testing.T) {
			t.Parallel()
			mesh := newClusterMesh(t, options{app: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				c, err := websocket.Accept(w, r, &websocket.AcceptOptions{Subprotocols: []string{"v5.channel.k8s.io"}})
				for err == nil {
					if _, _, err = c.Read(context.Background()); err == nil {
						err = c.Write(context.Background(), websocket.MessageBinary, []byte("\x01output"))
					}
				}
			})})
			terminal, _, err := mesh.exec("command=sh&tty=true", "v5.channel.k8s.io")
			must.Do(t, err)
			pipe, _, err := mesh.exec("command=tar", "v5.channel.k8s.io")
			must.Do(t, err)

			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			next := func(c *websocket.Conn) string {
				must.Do(t, c.Write(ctx, websocket.MessageBinary, []byte("\x04"+`{"Width":80,"Height":24}`)))
				_, message, err := c.Read(ctx)
				must.Do(t, err)
				return string(message)
			}

			stopping := mesh.near
			if stops == "far" {
				stopping = mesh.far[0]
			}
			go stopping.Leave(ctx, httptest.NewUnstartedServer(nil).Listener, time.Hour)

			got := next(terminal)
			for got == "\x01output" {
				got = next(terminal)
			}
			if want := "\x01\r\niapmesh: A proxy is shutting down"; !strings.HasPrefix(got, want) {
				t.Errorf("the terminal received %q, want it to begin with %q", got, want)
			}
			if got := next(pipe); got != "\x01output" {
				t.Errorf("a command without a terminal received %q, want only its output", got)
			}
			if sessions, _, _ := stopping.Draining(); sessions != 2 {
				t.Errorf("open sessions = %d, want 2", sessions)
			}
		})
	}
}
