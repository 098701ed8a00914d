package mysqlport_test

import (
	"errors"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/mysqlport"
	"github.com/iapmesh/iapmesh/node/proxy/gateway/mysqlwire"
	"github.com/iapmesh/iapmesh/node/proxy/tunnel"
)

const (
	password     = "of the port"
	native, sha2 = mysqlwire.NativePassword, mysqlwire.CachingSHA2
	nodeNonce    = "01234567890123456789"
)

func admitClient(t *testing.T) (net.Conn, tunnel.Guarded) {
	client, port := net.Pipe()
	t.Cleanup(func() { client.Close() })
	guarded, err := (&mysqlport.Port{Password: password}).Admit(port)
	if err != nil {
		t.Fatal(err)
	}
	return client, guarded
}

// runFakeNode acts as the mesh node: it sends a MySQL greeting and accepts any login. It returns everything
// that it received.
func runFakeNode(c tunnel.Guarded, method string) string {
	g := mysqlwire.Greeting{Nonce: []byte(nodeNonce), Capabilities: mysqlwire.Understood, Method: method}
	for _, b := range mysqlwire.Packet(0, g.Payload()) {
		_, _ = c.Write([]byte{b}) // a failed write shows up in what the client reads
	}

	x := mysqlwire.Exchange{ReadWriter: c, Next: 1}
	login, err := x.Receive()
	if err == nil {
		_, _ = c.Write(append(mysqlwire.Packet(2, []byte{mysqlwire.OK}), "an answer"...))
	}

	rest, _ := io.ReadAll(c)
	c.Finish(nil)
	return string(login) + string(rest)
}

// logIn logs in as a MySQL client and returns the server's final packet. A method with a trailing * sends
// no password proof in the first login packet.
func logIn(t *testing.T, x *mysqlwire.Exchange, method string, prove func(method string, nonce []byte) []byte) string {
	payload, _ := x.Receive()
	g, err := mysqlwire.ParseGreeting(payload)
	if err != nil || string(g.Nonce) == nodeNonce {
		t.Fatalf("greeting = %+v, error %v; want a valid greeting whose nonce differs from the node's", g, err)
	}

	login := mysqlwire.Login{Capabilities: mysqlwire.Understood, User: "reader", Method: strings.TrimSuffix(method, "*")}
	if mysqlwire.Knows(method) {
		login.Proof = prove(method, g.Nonce)
	}

	for answer := login.Payload(); ; {
		if err := x.Send(answer); err != nil {
			t.Fatal(err)
		}
		if payload, err = x.Receive(); err == nil && string(payload) == "\x01\x03" {
			payload, err = x.Receive()
		}
		if err != nil {
			t.Fatal(err)
		}
		if payload[0] != mysqlwire.EOF {
			return string(payload)
		}
		answer = prove(mysqlwire.ParseSwitch(payload))
	}
}

func TestOnlyClientWithCorrectPasswordReachesMesh(t *testing.T) {
	t.Parallel()
	for _, offered := range []string{native, sha2} {
		for _, method := range []string{native, sha2, native + "*", sha2 + "*", "client_ed25519"} {
			for _, typed := range []string{password, "another", ""} {
				synctest.Test(t, func(t *testing.T) {
					client, guarded := admitClient(t)
					got, proof := make(chan string), "none"
					go func() { got <- runFakeNode(guarded, offered) }()

					end := logIn(t, &mysqlwire.Exchange{ReadWriter: client}, method, func(method string, nonce []byte) []byte {
						proof = string(mysqlwire.Prove(method, typed, nonce))
						return []byte(proof)
					})

					want := typed == password && method != offered+"*"
					if want {
						if _, err := io.ReadFull(client, make([]byte, len("an answer"))); err != nil {
							t.Errorf("read the node's answer after login: %v", err)
						}
					}

					_, _ = io.WriteString(client, "a command") // the connection may already be closed
					client.Close()
					sent := <-got

					if want && (end != "\x00" || !strings.HasSuffix(sent, "a command") || strings.Contains(sent, proof)) ||
						!want && (!strings.Contains(end, "iapmesh: wrong password") || sent != "") {
						t.Errorf("client method %s, offered method %s, password %q: client got %q, node got %q; want login accepted = %v (if accepted, the node gets the command but not the proof; otherwise the client gets \"wrong password\" and the node nothing)",
							method, offered, typed, end, sent, want)
					}
				})
			}
		}
	}
}

func TestClientReceivesTunnelErrorInsteadOfGreeting(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		client, guarded := admitClient(t)
		guarded.Close()
		go guarded.Finish(errors.New("sign in first"))
		payload, _ := (&mysqlwire.Exchange{ReadWriter: client}).Receive()
		if _, err := mysqlwire.ParseGreeting(payload); err == nil || err.Error() != "iapmesh: sign in first (error 1105)" {
			t.Errorf("greeting error = %v, want \"iapmesh: sign in first (error 1105)\"", err)
		}
	})
}

func TestConnectionResetIsPropagatedToClient(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()

	client, err := net.Dial("tcp", listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	accepted, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}

	guarded, _ := (&mysqlport.Port{Password: password}).Admit(accepted)
	guarded.Close()
	guarded.(tunnel.Resetter).Reset()
	guarded.Finish(nil)

	_, err = client.Read(make([]byte, 1))
	if err == nil || errors.Is(err, io.EOF) {
		t.Errorf("client read error = %v, want a connection reset", err)
	}
}
