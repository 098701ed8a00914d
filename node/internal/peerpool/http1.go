package peerpool

import (
	"context"
	"net"
	"net/http"
	"net/http/httptrace"
	"time"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// vanishedAfter is how long an upload on a reused connection waits for a sign that the peer still exists.
const vanishedAfter = 20 * time.Second

// upload sends a request over an HTTP/1.1 connection that it has to itself.
func (p *Pool) upload(r *http.Request) (*http.Response, error) {
	pending, stop := context.WithCancel(context.Background())
	defer stop()

	trace := &httptrace.ClientTrace{GotConn: func(info httptrace.GotConnInfo) {
		if info.Reused {
			go p.closeIfVanished(pending, info.Conn)
		}
	}}

	res, err := p.uploads.RoundTrip(r.WithContext(httptrace.WithClientTrace(r.Context(), trace)))
	if err != nil && r.Context().Err() == nil {
		p.uploads.CloseIdleConnections() // a firewall that has forgotten this one has probably forgotten them too
	}
	return res, err
}

// closeIfVanished ends a pending upload if the peer vanished while the connection was idle. TCP would need
// a quarter of an hour to give up. One successful dial shows that the response is merely slow.
func (p *Pool) closeIfVanished(pending context.Context, c net.Conn) {
	ctx, cancel := context.WithTimeout(pending, vanishedAfter)
	defer cancel()

	for wait.Sleep(ctx, pingWait) == nil {
		if probe, err := p.cfg.DialAhead(ctx); err == nil {
			_ = probe.Close()
			return
		}
	}

	if pending.Err() == nil {
		p.suspect()
		_ = c.Close()
	}
}
