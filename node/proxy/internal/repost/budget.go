package repost

import (
	"net/http"
	"net/netip"
	"sync"

	"github.com/iapmesh/iapmesh/internal/ratelimit"
)

// Memory limits for cross-site forms. Anyone can send a form with a trusted Origin header, without a session.
// Forms therefore have their own small budget, so that a flood of them cannot make the proxy shed other
// requests.
const (
	maxTotal     = 64 << 20 // bytes
	maxPerSource = 8 << 20  // per IPv4 address or IPv6 /64 network
	requestCost  = 64 << 10 // an estimate for the goroutine, the headers and the list of fields
)

// Budget limits the memory of the forms that are being read or written. The zero value is ready to use, and
// is safe for concurrent use.
type Budget struct {
	mu       sync.Mutex
	total    int64
	bySource map[netip.Prefix]int64
}

// Reserve reserves room for the form of a request. If it returns true, call release once the page is written.
func (b *Budget) Reserve(source netip.Addr, r *http.Request) (release func(), ok bool) {
	network, cost := ratelimit.Network(source), requestCost+sizeOf(r)

	b.mu.Lock()
	defer b.mu.Unlock()
	if b.total+cost > maxTotal || b.bySource[network]+cost > maxPerSource {
		return nil, false
	}

	if b.bySource == nil {
		b.bySource = map[netip.Prefix]int64{}
	}
	b.total += cost
	b.bySource[network] += cost
	return func() { b.release(network, cost) }, true
}

func (b *Budget) release(network netip.Prefix, cost int64) {
	b.mu.Lock()
	defer b.mu.Unlock()

	b.total -= cost
	b.bySource[network] -= cost
	if b.bySource[network] == 0 {
		delete(b.bySource, network)
	}
}
