package proxy_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func (mesh *testMesh) webSocket(cookie *http.Cookie) *websocket.Conn {
	mesh.t.Helper()
	c, res, err := websocket.Dial(mesh.t.Context(), mesh.server.URL+"/ws", &websocket.DialOptions{
		Host: "billing.example.com", HTTPHeader: http.Header{"Cookie": {cookie.String()}},
	})
	if err != nil {
		mesh.t.Fatal(err)
	}
	if res.Header.Get("X-Request-Id") == "" || res.Header.Get("X-Iapmesh-Region") != "eu-west" {
		mesh.t.Errorf("handshake response headers = %v, want X-Request-Id and X-Iapmesh-Region eu-west", res.Header)
	}
	mesh.t.Cleanup(func() { c.CloseNow() })
	return c
}

func TestWebSocketIsProxiedUntilAccessIsLost(t *testing.T) {
	t.Parallel()
	for name, end := range map[string]func(mesh *testMesh, sid string){
		"the session is revoked": func(mesh *testMesh, sid string) { mesh.revoke(sid) },
		"the user is revoked": func(mesh *testMesh, _ string) {
			mesh.commit(func(c *keyring.Contents) {
				c.Revocations[keyring.RevokeSubject]["okta/00u1"] = &keyring.Revocation{Kind: keyring.RevokeSubject,
					Value: "okta/00u1", Revision: mesh.at}
			})
		},
		"the policy changed": func(mesh *testMesh, _ string) {
			mesh.apply(settingsYAML + strings.ReplaceAll(routesYAML, "groups: [okta/finance]", "groups: [okta/other]"))
		},
		"the route is gone": func(mesh *testMesh, _ string) {
			mesh.apply(settingsYAML + strings.Replace(routesYAML, "name: billing", "name: billing2", 1))
		},
		"the path is another route's": func(mesh *testMesh, _ string) {
			mesh.apply(settingsYAML + routesYAML +
				"---\nkind: Route\nname: sockets\nhosts: [billing.example.com]\npath: /ws\nupstreams: [{url: " +
				"http://APP}]\nallow: [{groups: [okta/other]}]\n")
		},
		"the node is quarantined": func(mesh *testMesh, _ string) {
			mesh.commit(func(c *keyring.Contents) {
				n := *c.Nodes["eu"]
				n.State = keyring.NodeQuarantined
				c.Nodes["eu"] = &n
			})
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{})
			cookie, sid := mesh.signInAs("okta/finance")
			c := mesh.webSocket(cookie)

			for i := range 3 {
				message := fmt.Sprint("hello ", i)
				if err := c.Write(t.Context(), websocket.MessageText, []byte(message)); err != nil {
					t.Fatal(err)
				}
				if _, got, err := c.Read(t.Context()); err != nil || string(got) != message {
					t.Fatalf("echo = %q, error %v; want %q", got, err, message)
				}
			}

			start := time.Now()
			end(mesh, sid)
			ctx, cancel := context.WithTimeout(t.Context(), patience)
			defer cancel()
			if _, _, err := c.Read(ctx); websocket.CloseStatus(err) != websocket.StatusPolicyViolation {
				t.Fatalf("read after access was lost: got error %v, want a close with StatusPolicyViolation", err)
			}
			if took := time.Since(start); took > cutWithin {
				t.Errorf("the WebSocket was closed after %s, want at most %s", took, cutWithin)
			}

			o := mesh.awaitRecords("outcome", 1)[0]
			if o.Status != http.StatusSwitchingProtocols || o.Reason == "" || o.BytesIn == 0 || o.BytesOut == 0 {
				t.Errorf("outcome record = %+v, want status 101, a reason, and bytes in both directions", o)
			}
			waittest.Eventually(mesh.t, "no stream or request is open", func() bool { s := mesh.live.Stats(nil); return s.Streams+s.Requests == 0 })
		})
	}
}

// The proxy acquires and releases large buffers while a WebSocket is open, so the message sizes go up and
// down.
func TestWebSocketsPassMessagesOfAllSizes(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	socket := mesh.webSocket(mesh.ana())
	socket.SetReadLimit(-1)

	for _, size := range []int{0, 1, 1000, 1024, 1025, 16 << 10, 40_000, 1 << 20, 3, 1 << 20} {
		message := bytes.Repeat([]byte("message "), size/8+1)[:size]
		if err := socket.Write(t.Context(), websocket.MessageBinary, message); err != nil {
			t.Fatal(err)
		}
		if _, got, err := socket.Read(t.Context()); err != nil || !bytes.Equal(got, message) {
			t.Fatalf("echo of a message of %d bytes: got %d bytes, error %v; want the same message", size, len(got), err)
		}
	}
}

// The proxy can insert a close frame only between two complete frames of the application.
func TestWebSocketCloseFrameIsSentOnlyAtFrameBoundary(t *testing.T) {
	t.Parallel()
	frame := func(size int) []byte { // a text frame from the application
		head := []byte{0x81, byte(size)}
		if size > 65535 {
			head = binary.BigEndian.AppendUint64([]byte{0x81, 127}, uint64(size))
		} else if size > 125 {
			head = binary.BigEndian.AppendUint16([]byte{0x81, 126}, uint16(size))
		}
		return append(head, bytes.Repeat([]byte("x"), size)...)
	}

	all := slices.Concat(frame(0), frame(1), frame(125), frame(126), frame(65535), frame(65536), []byte{0x89, 0}, frame(3))
	closeFrame := []byte("\x88\x0f\x03\xf0session_ended")
	for name, tc := range map[string]struct{ sent, then []byte }{
		"before the first frame":        {nil, closeFrame},
		"between frames":                {all, closeFrame},
		"within a header":               {all[:len(all)-4], nil},
		"within a payload":              {all[:len(all)-1], nil},
		"within a long header":          {frame(65536)[:9], nil},
		"the application has closed it": {[]byte{0x88, 0}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			mesh := newTestMesh(t, options{app: http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
				c, _, err := http.NewResponseController(rw).Hijack()
				if err != nil {
					return
				}
				defer c.Close()
				_, _ = io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
				for rest := tc.sent; len(rest) > 0; { // split the writes, so that the proxy reads partial frame headers
					n := min(len(rest), 1+len(rest)/7)
					_, _ = c.Write(rest[:n])
					rest = rest[n:]
				}
				_, _ = io.Copy(io.Discard, c)
			})})

			cookie, sid := mesh.signInAs("okta/finance")
			r := mesh.request(http.MethodGet, "billing.example.com", "/ws", cookie)
			r.Header.Set("Connection", "Upgrade")
			r.Header.Set("Upgrade", "websocket")
			res, err := mesh.server.Client().Transport.RoundTrip(r)
			if err != nil || res.StatusCode != http.StatusSwitchingProtocols {
				t.Fatal(res, err)
			}
			defer res.Body.Close()

			if got := make([]byte, len(tc.sent)); len(got) > 0 {
				if _, err := io.ReadFull(res.Body, got); err != nil || !bytes.Equal(got, tc.sent) {
					t.Fatalf("the frames received differ from those that the application sent (read error: %v)", err)
				}
			}

			mesh.revoke(sid)
			if then, _ := io.ReadAll(res.Body); !bytes.Equal(then, tc.then) {
				t.Errorf("data after the revocation = %q, want %q", then, tc.then)
			}
		})
	}
}

// A client that does not read cannot receive a close frame, so the proxy must close the connection itself.
func TestRevocationClosesWebSocketOfStalledClient(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{app: http.HandlerFunc(func(rw http.ResponseWriter, r *http.Request) {
		c, err := websocket.Accept(rw, r, &websocket.AcceptOptions{InsecureSkipVerify: true})
		if err != nil {
			return
		}
		defer c.CloseNow()
		for c.Write(context.Background(), websocket.MessageBinary, make([]byte, 1<<20)) == nil {
		}
	})})

	cookie, sid := mesh.signInAs("okta/finance")
	mesh.webSocket(cookie)
	waittest.Eventually(mesh.t, "the WebSocket is open", func() bool { return mesh.live.Stats(nil).Streams == 1 })

	mesh.revoke(sid)
	waittest.Eventually(mesh.t, "the WebSocket is closed", func() bool { return mesh.live.Stats(nil).Streams == 0 })
}
