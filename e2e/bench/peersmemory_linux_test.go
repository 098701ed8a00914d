package bench_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"
)

// measureMemory reports each peer's memory per connection. It opens idle HTTP/1.1 connections that have
// served one request, upgrades them to WebSockets, and then adds the same number of HTTP/2 connections.
func measureMemory(t *testing.T, table io.Writer, peers []*peer) {
	const settled = 15 * time.Second // time for a node to release memory that it no longer needs
	n := min(2000, 6000/len(peers))  // each connection uses three file descriptors in this process
	conns := make([]peerConn, n*len(peers))
	each := func(f func(i int, p *peer) error) []float64 {
		for k, p := range peers {
			var wg sync.WaitGroup
			for part := range 8 {
				wg.Go(func() {
					for i := k*n + part; i < (k+1)*n; i += 8 {
						if err := f(i, p); err != nil {
							t.Errorf("open a connection through %s: %v", p.name, err)
							return
						}
					}
				})
			}
			wg.Wait()
		}
		if t.Failed() {
			t.FailNow()
		}
		<-time.After(settled)
		var kB []float64
		for _, p := range peers {
			kB = append(kB, p.sum(t, processMemory))
		}
		return kB
	}

	none := each(func(int, *peer) error { return nil })
	idle := each(func(i int, p *peer) (err error) {
		if conns[i], err = p.dial(t); err == nil {
			t.Cleanup(func() { conns[i].Close() })
			err = conns[i].asks("/bench/64", http.StatusOK, "")
		}
		return err
	})
	webSockets := each(func(i int, _ *peer) error {
		return conns[i].asks("/bench/ws", http.StatusSwitchingProtocols, "Connection: Upgrade\r\nUpgrade: websocket\r\n"+
			"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n")
	})
	withHTTP2 := each(func(_ int, p *peer) error {
		if p.onlyHTTP1 {
			return nil
		}
		return p.idleOverHTTP2(t)
	})

	fmt.Fprintln(table, "\t\tKB/idle HTTP/1.1\tKB/WebSocket\tKB/idle HTTP/2\t× old: idle HTTP/1.1\tWebSocket\t")
	old := slices.IndexFunc(peers, named("old"))
	for k, p := range peers {
		fmt.Fprintf(table, "memory\t%s\t%.1f\t%.1f\t%.1f\t", p.name, (idle[k]-none[k])/float64(n),
			(webSockets[k]-none[k])/float64(n), (withHTTP2[k]-webSockets[k])/float64(n))
		if old >= 0 && p.node {
			fmt.Fprintf(table, "%.2f\t%.2f\t\n", (idle[k]-none[k])/(idle[old]-none[old]),
				(webSockets[k]-none[k])/(webSockets[old]-none[old]))
		} else {
			fmt.Fprintln(table, "\t\t")
		}
	}
}

// idleOverHTTP2 opens an HTTP/2 connection for one request, and keeps it open until the test ends.
func (p *peer) idleOverHTTP2(t *testing.T) error {
	t.Helper()
	transport := &http.Transport{
		ForceAttemptHTTP2: true,
		DialTLSContext: func(context.Context, string, string) (net.Conn, error) {
			conn, err := p.dialFor(t, "h2")
			return conn.Conn, err
		},
	}
	t.Cleanup(transport.CloseIdleConnections)

	req, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+p.host+"/bench/64", nil)
	if err != nil {
		return err
	}
	req.Header.Set("Cookie", p.cookie)
	r, err := transport.RoundTrip(req)
	if err != nil {
		return err
	}
	defer r.Body.Close()

	if r.ProtoMajor != 2 {
		return fmt.Errorf("the response uses %s, want HTTP/2", r.Proto)
	}
	_, _ = io.Copy(io.Discard, r.Body)
	return statusError(r)
}
