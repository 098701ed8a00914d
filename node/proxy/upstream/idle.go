package upstream

import (
	"net/http"
	"strconv"
	"strings"
	"time"
)

// A request that crosses the server's closing of an idle connection fails, and only a repeatable request can
// be sent again. Other requests must therefore avoid connections that the server may be about to close.

const (
	// briefIdle is how long a connection may have been idle to carry a request that cannot be repeated, unless
	// the server has announced its timeout. Timeouts are set in seconds; gunicorn's default is two.
	briefIdle = 500 * time.Millisecond
	// idleMargin is how long before the announced timeout a connection is last used. It covers a round trip.
	idleMargin = time.Second
)

// announcedIdle returns how long a connection may stay idle after a response with a header such as
// "Keep-Alive: timeout=5, max=100" (RFC 2068, section 19.7.1.1). It returns zero if there is no timeout.
func announcedIdle(h http.Header) time.Duration {
	for _, line := range h["Keep-Alive"] {
		for parameter := range strings.SplitSeq(line, ",") {
			name, value, _ := strings.Cut(parameter, "=")
			if !strings.EqualFold(strings.TrimSpace(name), "timeout") {
				continue
			}

			seconds, err := strconv.ParseUint(strings.Trim(value, " \t\""), 10, 31)
			if err == nil && seconds > 0 {
				return max(time.Duration(seconds)*time.Second-idleMargin, briefIdle)
			}
		}
	}
	return 0
}

// mayClose reports whether the server may close the idle connection c before r arrives, so that r needs
// another connection.
func (p *plain) mayClose(c *conn, r *http.Request) bool {
	if c.announced > 0 {
		return time.Since(c.since) >= c.announced
	}
	return !repeatable(r) && time.Since(c.since) >= p.briefIdle
}
