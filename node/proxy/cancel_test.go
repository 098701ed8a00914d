package proxy_test

import (
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/pgwire"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

func TestPostgresCancelRequestReachesProxyThatHoldsConnection(t *testing.T) {
	t.Parallel()
	const key, ready = "\x00\x00\x00\x07seal", "Z\x00\x00\x00\x05I"
	const execute, sync = "E\x00\x00\x00\x09\x00\x00\x00\x00\x00", "S\x00\x00\x00\x04"
	two := newFarMesh(t, options{}, "eu-2", "eu-down", "us")
	two.down.Store(new("eu-down"))
	var opened atomic.Int32
	two.server.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { // a round-robin load balancer
		[]http.Handler{two.near, two.far[0]}[opened.Add(1)%2].ServeHTTP(w, r)
	})

	got := make(chan string, 10) // the messages that the database receives
	mesh := tcpMesh{two.testMesh, listenTCP(t, func(c net.Conn) {
		first, code, err := pgwire.ReadFirst(c)
		if err != nil {
			return
		} else if code == pgwire.CancelRequest {
			got <- "cancel " + string(first[8:])
			return
		}
		_, _ = io.WriteString(c, "R\x00\x00\x00\x08\x00\x00\x00\x00K\x00\x00\x00\x0c"+key+ready)
		for {
			kind, _, err := pgwire.ReadLogin(c)
			if err != nil {
				return
			}
			got <- string(kind)
		}
	})}

	mesh.apply(mesh.yaml(strings.Replace(gatewayYAML, "region: us-east", "region: eu-west, plaintext: true", 1)))
	mesh.storeSecrets("db-reader", map[string]string{"assert/eu-west/_": "password"})

	sends := func(ws *websocket.Conn, message string) {
		if err := ws.Write(t.Context(), websocket.MessageBinary, []byte(message)); err != nil {
			t.Fatal(err)
		}
	}
	opens := func(first []byte, until string) *websocket.Conn {
		ws, _, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, "postgres")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = ws.CloseNow() })
		sends(ws, string(first))
		if data, _ := readTunnel(t, ws, until); !strings.HasSuffix(data, until) {
			t.Fatalf("the client received %q, want it to end with %q", data, until)
		}
		return ws
	}

	ws := opens(pgwire.First(pgwire.Protocol30, []byte("user\x00reader\x00\x00")), ready)
	sends(ws, execute)
	all := <-got
	opens(pgwire.First(pgwire.CancelRequest, []byte(key)), "")
	sends(ws, sync)
	if all += ", " + <-got + ", " + <-got; all != "E, cancel "+key+", P" {
		t.Errorf("the database received %q, want Execute, the cancel request, and then a Parse that fails before the commit",
			all)
	}

	// A proxy in another region must refuse a relayed cancel request.
	conn, err := two.dial(t.Context(), "us")
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	_, _ = io.WriteString(conn, "POST /.iapmesh/cancel?route=db HTTP/1.0\r\nX-Iapmesh-Relay: "+strings.Repeat("0", 32)+
		"\r\nContent-Length: 8\r\n\r\n"+key)
	if answer, _ := io.ReadAll(conn); !strings.Contains(string(answer), "only a proxy of the same region") {
		t.Errorf("response of the proxy in us-east = %q, want a refusal with \"only a proxy of the same region\"", answer)
	}
}
