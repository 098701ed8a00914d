package clientaddr

import (
	"fmt"
	"net/netip"
	"slices"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/wire/forwarded"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// A peer is considered a forwarder once it has sent minRequests requests, and is forgotten after it has
	// been idle for forgetAfter.
	minRequests = 5
	forgetAfter = 10 * time.Minute

	forwarderSlots = 8
	listedRoutes   = 5
)

// Remedy is the advice shown for an untrusted forwarder. Behind a TCP load balancer, clients control
// X-Forwarded-For, so trusting the load balancer's address would let them spoof their own.
const Remedy = "if it is an HTTP load balancer that sets this header itself, add it to trusted_proxies in " +
	"Settings. If it passes TCP through, use listen.proxy_protocol instead"

// Forwarders tracks untrusted peers that send X-Forwarded-For. Any client can send this header, so only
// internal addresses are tracked: an outsider must not be able to get their address suggested as a trusted
// proxy. The zero value is ready to use.
type Forwarders struct {
	slots [forwarderSlots]atomic.Pointer[forwarder]
}

type forwarder struct {
	address  netip.Addr
	requests atomic.Int64 // stops increasing at about minRequests
	last     atomic.Int64 // Unix time
}

func (f *forwarder) isRecent(now time.Time) bool {
	return f != nil && now.Sub(time.Unix(f.last.Load(), 0)).Abs() < forgetAfter
}

// Note counts a request. It takes no lock, and allocates only for a new peer.
func (t *Forwarders) Note(peer netip.Addr, now time.Time) {
	if !forwarded.IsInternal(peer) {
		return
	}

	var free *atomic.Pointer[forwarder]
	for i := range t.slots {
		switch f := t.slots[i].Load(); {
		case !f.isRecent(now):
			if free == nil {
				free = &t.slots[i]
			}
		case f.address == peer:
			if f.requests.Load() < minRequests {
				f.requests.Add(1)
			}
			if f.last.Load() != now.Unix() { // skip redundant stores to avoid cache line contention
				f.last.Store(now.Unix())
			}
			return
		}
	}

	if free != nil { // if two new peers race for the slot, the loser gets another with its next request
		f := &forwarder{address: peer}
		f.requests.Store(1)
		f.last.Store(now.Unix())
		free.Store(f)
	}
}

// List returns the forwarders that are still not trusted, sorted.
func (t *Forwarders) List(trusted []netip.Prefix, now time.Time) (out []netip.Addr) {
	for i := range t.slots {
		f := t.slots[i].Load()
		if f.isRecent(now) && f.requests.Load() >= minRequests &&
			!slices.ContainsFunc(trusted, func(p netip.Prefix) bool { return p.Contains(f.address) }) {
			out = append(out, f.address)
		}
	}

	slices.SortFunc(out, netip.Addr.Compare)
	return slices.Compact(out)
}

// RuleWarnings returns warnings for up to listedRoutes routes whose rules test the client's address. These
// rules fail closed for every client that comes through one of the forwarders.
func RuleWarnings(config *resource.Configuration, forwarders []netip.Addr) (out []*iapmeshv1.Warning) {
	if len(forwarders) == 0 {
		return nil
	}

	for _, r := range config.Routes {
		if !config.Policy.ReadsSourceIP(r.Name) {
			continue
		}

		out = append(out, &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_RULE,
			Subject: r.Ref().String(), Code: diag.WarnRuleForwarder,
			Text: fmt.Sprintf("%s: IP rules deny the requests that come through %s, which sends "+
				"X-Forwarded-For but is not trusted: %s", r.Ref(), forwarders[0], Remedy)})
		if len(out) == listedRoutes {
			break
		}
	}
	return out
}
