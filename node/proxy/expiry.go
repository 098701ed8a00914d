package proxy

import (
	"context"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/internal/proxying/gate"
)

// warnOfExpiry implements gateway.Stream.Warn.
func (x *exchange) warnOfExpiry(ctx context.Context, notify func(line string)) {
	x.permit.WarnOfExpiry(ctx, func(e gate.Expiry) {
		left := e.Left.Round(time.Second)
		if left > time.Minute {
			left = left.Round(10 * time.Second)
		}
		line := "iapmesh: Your access as " + e.Group + " ends in " + phrase.Duration(left) + ", at " +
			e.At.UTC().Format("15:04:05 UTC") + ", and this connection will close."
		if link := x.onSignInHost("access/" + e.Group); link != "" {
			line += " Open " + link + " to ask for more time."
		} else {
			line += " To ask for more time, run: iapmesh request " + e.Group
		}
		notify(line)
	})
}

// warnTerminal writes expiry warnings to a WebSocket that carries a terminal, if this node is the one that
// connects to the server. It returns a connection to use in place of user. Call stop after that connection is
// closed.
func (x *exchange) warnTerminal(user net.Conn, accepted http.Header, early []byte) (_ net.Conn, stop func()) {
	var t terminal
	if p, ok := x.protocol.(withTerminal); ok && !x.goesToNode() {
		t = p.terminal(x, user, accepted, early)
	}
	if t == nil {
		return user, func() {}
	}
	ctx, cancel := context.WithCancel(x.ctx)
	var warning sync.WaitGroup
	warning.Go(func() { x.warnOfExpiry(ctx, t.Say) })
	return t, func() {
		cancel()
		warning.Wait()
	}
}
