package proxy_test

import (
	"fmt"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

const mysqlOK = "\x00\x00\x00\x02\x00\x00\x00"

// serveMySQL serves one connection of a fake MySQL server on which every connection has the ID 7. It sends
// each statement to got, and answers every statement except SLEEP.
func serveMySQL(c net.Conn, server string, got chan<- string) {
	g := mysqlwire.Greeting{Connection: 7, Nonce: mysqlwire.NewNonce(), Capabilities: mysqlwire.Understood,
		Method: mysqlwire.NativePassword}
	x := mysqlwire.Exchange{ReadWriter: c}
	_ = x.Send(g.Payload())
	if _, err := x.Receive(); err != nil || x.Send([]byte(mysqlOK)) != nil {
		return
	}

	for {
		x.Next = 0
		command, err := x.Receive()
		if err != nil {
			return
		}

		answer := []string{mysqlOK}
		switch sql := string(command[1:]); {
		case strings.Contains(sql, "processlist"):
			const eof = "\xfe\x00\x00\x02\x00"
			answer = []string{"\x03", "def", "def", "def", eof, "\x017\x01" + server + "\x07Query:1", eof}
		case sql == "SLEEP":
			answer = nil
			fallthrough
		case sql != "":
			got <- server + ": " + sql
		}
		for _, payload := range answer {
			_ = x.Send([]byte(payload))
		}
	}
}

func TestMySQLKillReachesOriginalProxyAndServer(t *testing.T) {
	t.Parallel()
	two := newFarMesh(t, options{}, "eu-2")
	var opened, accepted atomic.Int32
	two.server.Config.Handler = http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		[]http.Handler{two.near, two.far[0]}[opened.Add(1)%2].ServeHTTP(w, r)
	})
	got := make(chan string, 10)
	mesh := tcpMesh{two.testMesh, listenTCP(t, func(c net.Conn) {
		serveMySQL(c, fmt.Sprint(accepted.Add(1)%3), got) // simulates three servers behind a round-robin address
	})}
	mesh.apply(mesh.yaml(strings.NewReplacer("region: us-east", "region: eu-west, plaintext: true",
		"postgres", "mysql").Replace(gatewayYAML)))
	mesh.storeSecrets("db-reader", map[string]string{"assert/eu-west/_": "password"})

	runs := func(sql string) {
		ws, _, err := mesh.dial("db.example.com", mesh.port, mesh.ana(), tunnel.HeaderGateways, "mysql")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = ws.CloseNow() })

		login := mysqlwire.Login{Capabilities: mysqlwire.Protocol41 | mysqlwire.SecureLogin, User: "reader"}
		all := append(mysqlwire.Packet(1, login.Payload()), mysqlwire.Packet(0, []byte("\x03"+sql))...)
		if err := ws.Write(t.Context(), websocket.MessageBinary, all); err != nil {
			t.Fatal(err)
		}
		if data, _ := readTunnel(t, ws, mysqlOK); !strings.Contains(data, mysqlOK) {
			t.Fatalf("the client received %q, want an OK packet", data)
		}
	}

	runs("SLEEP")
	all := <-got
	runs("KILL QUERY 7")
	if all += ", " + <-got; all != "1: SLEEP, 1: KILL QUERY 7" {
		t.Errorf("the servers received %q, want SLEEP and then KILL QUERY 7, both at server 1", all)
	}
}
