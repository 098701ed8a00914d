package proxy

import (
	"context"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/gateway"
)

// warnStream sets s.Warn, with which a gateway warns terminals. While there is no terminal, as with "ssh -N",
// the warning of a shutdown goes to s.Tell instead, until stop is called.
func (x *exchange) warnStream(s *gateway.Stream) (stop func()) {
	var terminals atomic.Int32
	s.Warn = func(ctx context.Context, notify func(line string)) {
		terminals.Add(1)
		defer terminals.Add(-1)
		x.warnOfEnd(ctx, notify)
	}

	return x.p.warnOfStop(func(line string) {
		if terminals.Load() == 0 {
			s.Tell(line)
		}
	})
}

// warnOfEnd warns of a shutdown, and of access that expires.
func (x *exchange) warnOfEnd(ctx context.Context, notify func(line string)) {
	defer x.p.warnOfStop(notify)()

	x.permit.WarnOfExpiry(ctx, func(e gate.Expiry) { notify("iapmesh: " + x.expiryText(e)) })
}

// expiryText tells the user when the connection will close, and how to continue.
func (x *exchange) expiryText(e gate.Expiry) string {
	left := max(e.Left.Round(time.Second), time.Second)
	if left > time.Minute {
		left = left.Round(10 * time.Second)
	}
	ends := " ends in " + phrase.Duration(left) + ", at " + e.At.UTC().Format("15:04:05 UTC") +
		", and this connection will close."
	if e.Left <= 0 {
		ends = " has ended, and this connection will close within a minute."
	}

	switch e.Cause {
	case gate.RuleEnds:
		return "Under the access rules, your access" + ends
	case gate.SignInEnds:
		return "Your sign-in" + ends + " Save your work. A new sign-in applies only to new connections."
	case gate.TokenEnds:
		return "Your token's lifetime" + ends + " Save your work, and connect again with a new token."
	case gate.RenewalFails:
		return "Your sign-in cannot be renewed at the moment. Unless that changes, it" + ends + " Save your work."
	}

	text := "Your access as " + e.Group + ends
	if link := x.onSignInHost("access/" + e.Group); link != "" {
		return text + " Open " + link + " to ask for more time."
	}
	return text + " To ask for more time, run: iapmesh request " + e.Group
}

// warnTerminal writes warnings to a WebSocket that carries a terminal or a relayed tunnel. It returns a
// connection to use in place of user. Call stop after that connection is closed.
func (x *exchange) warnTerminal(user net.Conn, accepted http.Header, early []byte) (_ net.Conn, stop func()) {
	var t terminal
	if p, ok := x.protocol.(withTerminal); ok {
		t = p.terminal(x, user, accepted, early)
	} else if x.isTunnel() {
		t, _ = user.(terminal)
	}

	switch {
	case t == nil:
		return user, func() {}
	case x.goesToNode(): // the node that connects to the server warns of expiry
		return t, x.p.warnOfStop(t.Say)
	}

	ctx, cancel := context.WithCancel(x.ctx)
	var warning sync.WaitGroup
	warning.Go(func() { x.warnOfEnd(ctx, t.Say) })
	return t, func() {
		cancel()
		warning.Wait()
	}
}
