package peerpool

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// HeaderRelay is the header in which one proxy passes request metadata to another. A ticket is an additional
// value of this header, such as "ticket=17". Every release strips the header from traffic to and from users
// and applications.
const HeaderRelay = "X-Iapmesh-Relay"

const ticketPrefix = "ticket="

// ticket identifies one attempt to send a request.
//
// When a connection is reset or goes silent, the sender cannot tell whether the request has arrived. So the
// sender withdraws the ticket over another connection. If the peer's Ledger confirms that the ticket has not
// arrived and will be rejected, the request can be retried regardless of its method.
type ticket struct {
	number uint64
	issued time.Time
}

func (p *Pool) newTicket() ticket { return ticket{p.lastTicket.Add(1), time.Now()} }

func (t ticket) String() string { return ticketPrefix + strconv.FormatUint(t.number, 10) }

// parseTicket returns the ticket number in a header's last value.
func parseTicket(lines []string) (uint64, bool) {
	if len(lines) == 0 {
		return 0, false
	}

	text, found := strings.CutPrefix(lines[len(lines)-1], ticketPrefix)
	if !found {
		return 0, false
	}
	number, err := strconv.ParseUint(text, 10, 64)
	return number, err == nil
}

// withdraw asks the peer to withdraw a ticket, and reports whether the peer guarantees never to serve its
// request. An error means that the peer could not be reached.
func (p *Pool) withdraw(ctx context.Context, transport *http.Transport, t ticket) (bool, error) {
	r := p.newPing(ctx)
	r.Header.Set(headerWithdraw, t.String())
	res, err := transport.RoundTrip(r)
	if err != nil {
		return false, fmt.Errorf("reconnect to the proxy: %w", err)
	}
	res.Body.Close()

	// A peer that has restarted since the ticket was issued cannot know what its predecessor received.
	millis, err := strconv.ParseInt(res.Header.Get(headerUnseenFor), 10, 64)
	return err == nil && millis > time.Since(t.issued).Milliseconds(), nil
}

// canFailOver reports whether node/proxy/upstream would retry r on another proxy after a broken connection.
func canFailOver(r *http.Request) bool {
	return r.Body == nil &&
		(r.Method == http.MethodGet || r.Method == http.MethodHead || r.Method == http.MethodOptions)
}
