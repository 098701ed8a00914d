package proxy

import (
	"errors"
	"net/http"
	"strings"

	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
	"github.com/iapmesh/iapmesh/node/signin/session"
)

// When a proxy cannot serve a relayed request for a reason of its own, it tells the sender, which then tries
// a neighbor (node/proxy/upstream). A refusal that is about the request, the caller or the load is final:
// another proxy could only admit the request by an older view, or spread an overload (decisions 0041 and
// 0101).

// ownCause says whether an answer is due to this node alone, so that a neighbor may serve the request.
type ownCause uint8

const (
	notOwn     ownCause = iota
	ownOnRoute          // the node may still serve other routes
	ownOnNode
	ownIfBehind // like ownOnRoute, but only if the sender has a newer configuration
)

// Further values of a request's headerRelay. Release 0.8 ignores all but relayTraces.
const (
	// relayTraces is sent if the sending node has tracing enabled. A node without tracing forwards the client's
	// trace context, which must not be mistaken for a node's.
	relayTraces = "traces"
	// relayConfig precedes the revision of the sender's configuration. A node that sends it understands
	// peerpool.Refusal.
	relayConfig = "config="
	// relayNeighbor is sent if the sender can take the request to a neighbor, and back again.
	relayNeighbor = "neighbor"
)

// sender holds what the node that relayed a request says about itself. It is zero for a user's own request.
type sender struct {
	traces      bool
	hasNeighbor bool
	config      string // empty if the sender does not understand peerpool.Refusal
}

func parseSender(values []string) (s sender) {
	for _, value := range values {
		if config, ok := strings.CutPrefix(value, relayConfig); ok {
			s.config = config
		}
		s.traces = s.traces || value == relayTraces
		s.hasNeighbor = s.hasNeighbor || value == relayNeighbor
	}
	return s
}

// decline leaves a relayed request to a neighbor if this node is stopping or has a wrong clock, and reports
// whether it has responded. That is not a decision, so there is no audit record. If the sender has no
// neighbor to try, this node serves the request as well as it can.
func (p *Proxy) decline(w http.ResponseWriter, from sender) bool {
	refusal := peerpool.Refusal{Action: peerpool.Final, Scope: peerpool.AllRoutes}
	switch {
	case from.config == "":
		return false
	case p.cfg.WrongClock != nil && p.cfg.WrongClock():
		refusal.Code = peerpool.CodeWrongClock
	case p.stopping.Load():
		refusal.Code = peerpool.CodeStopping
	default:
		return false
	}

	if !from.hasNeighbor {
		refusal.AddTo(w.Header())
		return false
	}
	refusal.Action = peerpool.Declined
	refusal.AddTo(w.Header())
	w.WriteHeader(http.StatusServiceUnavailable)
	return true
}

// tell adds to the response for x what the sender needs for a failover after the answer a.
func (s sender) tell(x *exchange, a answer) {
	switch {
	case x.req.Caller.Via == nil:
	case s.config != "" && s.blames(x, a):
		refusal := peerpool.Refusal{Code: a.code, Action: peerpool.Final, Scope: peerpool.ThisRoute}
		if a.own == ownOnNode {
			refusal.Scope = peerpool.AllRoutes
		}
		if mayRetry(x, a) {
			refusal.Action = peerpool.Retry
		}
		refusal.AddTo(x.w.Header())
	case a.elsewhere:
		x.w.Header().Set(headerRelay, a.code)
	}
}

// blames reports whether the answer a is due to this node alone.
func (s sender) blames(x *exchange, a answer) bool {
	if a.own != ownIfBehind {
		return a.own != notOwn
	}
	theirs, err := revision.Parse(s.config)
	return err == nil && x.req.View.ConfigRevision.Before(theirs)
}

// mayRetry reports whether another proxy may receive a request that this node refuses for a reason of its
// own. It must not if this node knows of a denial or a revocation, which the other proxy may not know yet, or
// if the application may have carried out the request.
func mayRetry(x *exchange, a answer) bool {
	if a.hidesDenial || errors.Is(x.invalid, session.ErrRevoked) || auditfacts.IsRevokedSession(x.invalid) {
		return false
	}
	if x.permit != nil {
		if cause := x.permit.Err(); cause != nil && !fault.Is(cause, fault.Unavailable) {
			return false
		}
	}

	// An upgrade can have side effects although it is a GET, as with kubectl exec.
	safe := (onlyReads(x.in.Method) || x.in.Method == http.MethodOptions) && x.in.ContentLength == 0 &&
		x.in.Header["Upgrade"] == nil
	return !x.handedOver || a.elsewhere || safe
}

// unrecorded returns the answer that replaces a if the request's audit record cannot be written.
func (a answer) unrecorded() answer {
	replacement := notRecorded
	replacement.elsewhere = a.elsewhere
	replacement.hidesDenial = a.hidesDenial || a.own == notOwn && !a.elsewhere
	return replacement
}

// markOldRefusal makes later requests avoid a proxy of release 0.8, which does not mark these refusals as its
// own. It does not say either whether it has denied or forwarded the request, so the response is final.
func markOldRefusal(res *http.Response) {
	if res.StatusCode != http.StatusServiceUnavailable {
		return
	}
	switch code := res.Header.Get(page.ResponseHeader); code {
	case notRecorded.code, stale.code, noSecret.code, cannotAssert.code:
		peerpool.Refusal{Code: code, Action: peerpool.Final, Scope: peerpool.ThisRoute}.AddTo(res.Header)
	}
}
