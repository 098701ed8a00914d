package proxy_test

import (
	"fmt"
	"io"
	"strings"
	"testing"
	"time"
)

func TestRequestPipelinedAfterExpiredPingIsNotServed(t *testing.T) {
	t.Parallel()
	mesh := newFarMesh(t, options{routes: farRoutesYAML}, "us")

	for left, wantServed := range map[time.Duration]bool{time.Hour: true, -time.Second: false} {
		conn, err := mesh.dial(t.Context(), "us")
		if err != nil {
			t.Fatal(err)
		}
		fmt.Fprintf(conn, "HEAD /.iapmesh/ping HTTP/1.1\r\nHost: peer\r\nX-Iapmesh-Expires: %d\r\n\r\n"+
			"GET /outside/ HTTP/1.1\r\nHost: prefix.example.com\r\nConnection: close\r\n"+
			"X-Iapmesh-Relay: %s 192.0.2.1:5\r\n\r\n", time.Now().Add(left).UnixMilli(), strings.Repeat("0a", 16))

		responses, _ := io.ReadAll(conn)
		conn.Close()

		got := string(responses)
		if !strings.Contains(got, "X-Iapmesh-Clock: ") || strings.Contains(got, "200 OK") != wantServed {
			t.Errorf("after a ping with %s left until its expiry, want X-Iapmesh-Clock, and the pipelined request served = %v; responses:\n%s",
				left, wantServed, got)
		}
	}
}
