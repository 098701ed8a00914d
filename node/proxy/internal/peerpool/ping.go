package peerpool

import (
	"context"
	"net/http"
	"net/url"
	"strconv"
	"time"
)

const (
	// pingPath is the path of a ping. A ping has no forwarded request ID, so a peer that does not support pings
	// rejects it immediately and without an audit record. Any response counts as an answer.
	pingPath = "/.iapmesh/ping"
	pingWait = 2 * time.Second

	// headerClock and headerExpires hold Unix milliseconds on the peer's clock, so the two clocks need not
	// agree.
	headerClock   = "X-Iapmesh-Clock"   // in the response
	headerExpires = "X-Iapmesh-Expires" // in the ping

	headerWithdraw = "X-Iapmesh-Withdraw" // in the ping; holds the ticket to withdraw
	// headerUnseenFor is in every ping response from a peer that has a Ledger. It holds the result of
	// Ledger.withdraw in milliseconds, or 0.
	headerUnseenFor = "X-Iapmesh-Unseen-For"
)

// Intercept responds to pings and withdrawn requests, and reports whether it has responded. It must be called
// for every request from another proxy. sender is that proxy's node ID.
//
// An expired or withdrawn ping closes the connection. This discards the request pipelined behind the ping,
// which the sender may already have retried.
func (l *Ledger) Intercept(w http.ResponseWriter, r *http.Request, sender string) bool {
	number, hasTicket := parseTicket(r.Header[HeaderRelay])
	withdrawn := hasTicket && !l.receive(sender, number)

	if r.Method != http.MethodHead || r.URL.Path != pingPath {
		if withdrawn {
			http.Error(w, "the sending proxy has withdrawn this request", http.StatusBadGateway)
		}
		return withdrawn
	}

	now := time.Now().UnixMilli()
	expiry, err := strconv.ParseInt(r.Header.Get(headerExpires), 10, 64)
	expires := err == nil
	switch {
	case withdrawn, expires && now > expiry:
		w.Header().Set("Connection", "close")
	// This ping precedes an upload that cannot fail over, so keep the connection open even if the proxy is
	// draining.
	case hasTicket && !expires:
		w.Header().Del("Connection")
	}

	var unseenFor time.Duration
	if number, ok := parseTicket(r.Header[headerWithdraw]); ok {
		unseenFor = l.withdraw(sender, number)
	}

	w.Header().Set(headerUnseenFor, strconv.FormatInt(unseenFor.Milliseconds(), 10))
	w.Header().Set(headerClock, strconv.FormatInt(now, 10))
	w.WriteHeader(http.StatusNoContent)
	return true
}

func (p *Pool) newPing(ctx context.Context) *http.Request {
	r := &http.Request{Method: http.MethodHead, Header: http.Header{},
		URL: &url.URL{Scheme: "http", Host: p.cfg.Name, Path: pingPath}}
	return r.WithContext(ctx)
}

// peerClock is a reading of the peer's clock. It lags by the response's travel time, so pings expire early
// rather than late.
type peerClock struct{ value, readAt time.Time }

// clockOf returns the peer's clock from a ping response, or nil if the peer has no Ledger.
func clockOf(res *http.Response) *peerClock {
	millis, err := strconv.ParseInt(res.Header.Get(headerClock), 10, 64)
	if err != nil || res.Header.Get(headerUnseenFor) == "" {
		return nil
	}
	return &peerClock{value: time.UnixMilli(millis), readAt: time.Now()}
}

// expiry returns the headerExpires value for a ping sent now.
func (c *peerClock) expiry() string {
	return strconv.FormatInt(c.value.Add(time.Since(c.readAt)+pingWait).UnixMilli(), 10)
}
