package upstream

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
)

// A proxy in another region may refuse a request for a reason of its own (peerpool.Refusal). The request then
// goes to a neighbor, which is another proxy of that region, and later requests avoid the proxy. See
// docs/decisions/0041.

const (
	avoidFor = 10 * time.Second
	// avoidStreamedFor replaces avoidFor for a request that is not Replayable. Such a request fails if it is
	// refused, so other requests should find out whether the proxy has recovered.
	avoidStreamedFor = 5 * time.Minute

	// neighborWait limits the dial to a neighbor while a stopping node would serve the request. That node may
	// exit before the connect timeout has passed.
	neighborWait = 2 * time.Second

	maxRefusalBody = 1 << 20
)

var errSlowNeighbor = errors.New("the proxy did not accept a connection quickly")

// Replayable reports whether a request can be sent to a second node after the first has refused it.
func Replayable(r *http.Request) bool {
	return r.Body == nil || r.ContentLength > 0 && r.ContentLength <= SmallBody
}

// HasNeighbor reports whether the node that Nodes.Send is sending a request to may decline the request,
// because another node can be tried.
func HasNeighbor(ctx context.Context) bool {
	r, ok := ctx.Value(raceKey{}).(*race)
	if !ok || slices.Contains(r.tried, r.first) { // the request has returned to a node that declined it
		return false
	}
	return slices.ContainsFunc(r.group.at(otherRegions), func(m member) bool { return m.isNeighborOf(r.first) })
}

func (u *Upstream) isNeighborOf(node *Upstream) bool {
	return u != node && u.IsNode() && node.IsNode() && u.connections.link.region == node.connections.link.region
}

// lastRefusal is the latest refusal of a node. The node's next ordinary response clears it.
type lastRefusal struct {
	peerpool.Refusal
	at int64 // in Unix nanoseconds
}

func (r *lastRefusal) within(d time.Duration, now int64) bool {
	return r != nil && time.Duration(now-r.at).Abs() < d
}

// refusalWithin returns the refusal that a node gave within d, on this route or for all routes, or nil.
func (u *Upstream) refusalWithin(d time.Duration, now int64) *lastRefusal {
	if r := u.refused.Load(); r.within(d, now) {
		return r
	}
	if r := u.connections.refused.Load(); r.within(d, now) {
		return r
	}
	return nil
}

// refusalError reports a refusal after which the request may be sent to another node.
type refusalError struct {
	peerpool.Refusal
	by       *Upstream
	response *http.Response // with a buffered body; nil if the node has declined, or the body was lost
	mayServe bool           // the node has declined, and the request has not returned to it yet
}

func (e *refusalError) Error() string { return fmt.Sprintf("the node answered %.100q", e.Code) }

// noteRefusal remembers the node's refusal. It returns a DialError if the request should go to another node,
// and otherwise the response.
func (u *Upstream) noteRefusal(r *http.Request, res *http.Response, refusal peerpool.Refusal) (
	*http.Response, error,
) {
	delete(res.Header, peerpool.HeaderRelay)
	last := &lastRefusal{refusal, time.Now().UnixNano()}
	u.refused.Store(last)
	if refusal.Scope == peerpool.AllRoutes {
		u.connections.refused.Store(last)
	}

	declined := refusal.Action == peerpool.Declined
	if !Replayable(r) || !declined && refusal.Action != peerpool.Retry {
		return res, nil
	}

	failure := &refusalError{Refusal: refusal, by: u, mayServe: declined && HasNeighbor(r.Context())}
	body, err := io.ReadAll(io.LimitReader(res.Body, maxRefusalBody))
	res.Body.Close()
	if err == nil && len(body) < maxRefusalBody && !declined {
		res.Body = io.NopCloser(bytes.NewReader(body))
		failure.response = res
	}
	return nil, &DialError{Err: failure}
}

// isRefusal reports whether an attempt failed because a node refused the request for a reason of its own.
func isRefusal(err error) bool { return errors.As(err, new(*refusalError)) }

// afterRefusal returns the node to try after the latest failure in all, and the updated list of upstreams to
// skip. That is a neighbor of the node that failed or, once no neighbor or no time is left, a node that has
// declined the request. It returns nil if the usual failover applies.
func (g *Group) afterRefusal(
	failed *Upstream, all failures, tried []*Upstream, inTime bool,
) (*Upstream, []*Upstream) {
	last, willing := all[len(all)-1], all.willing()
	if willing == nil && !isRefusal(last) || inTime && errors.As(last, new(overtakenError)) {
		return nil, tried
	}

	tried = append(tried, failed)
	if other := g.neighbor(failed, tried); other != nil && inTime {
		return other, tried
	}
	if willing == nil {
		return nil, tried
	}
	willing.mayServe = false
	return willing.by, tried
}

// neighbor returns the best neighbor of a node that is not in tried, or nil. It includes a neighbor that was
// down, because in a rolling restart that neighbor returns just before the next node stops.
func (g *Group) neighbor(of *Upstream, tried []*Upstream) *Upstream {
	now := time.Now().UnixNano()
	for r := range ranks {
		if u := choose(g.at(otherRegions), now, func(u *Upstream) bool {
			return u.isNeighborOf(of) && u.rank(now) <= r && u.health.Available(now) && !u.stillDown(now) &&
				!slices.Contains(tried, u)
		}); u != nil {
			return u
		}
	}
	return nil
}

// stillDown reports whether a node was down, and does not answer the current dial either.
func (u *Upstream) stillDown(now int64) bool {
	return u.rank(now) >= rankFailed && u.connections.link.late(now)
}

// shouldReturn reports whether a request whose dial is late should return to a node that has declined it. The
// dial continues for later requests.
func (r *race) shouldReturn(waited time.Duration) bool {
	wasDown := r.first.rank(time.Now().UnixNano()) >= rankFailed
	return (wasDown || waited >= neighborWait) && slices.ContainsFunc(r.tried, (*Upstream).hasDeclined)
}

// hasDeclined reports whether the upstream is a node that has just declined a request.
func (u *Upstream) hasDeclined() bool {
	if !u.IsNode() {
		return false
	}
	r := u.refusalWithin(avoidFor, time.Now().UnixNano())
	return r != nil && (r.Code == peerpool.CodeStopping || r.Code == peerpool.CodeWrongClock)
}

// forStreamedBody returns the node for a request that is not Replayable: u, unless u has refused a request
// and a healthy neighbor has not.
func (g *Group) forStreamedBody(u *Upstream) *Upstream {
	now := time.Now().UnixNano()
	if u.refusalWithin(avoidStreamedFor, now) == nil {
		return u
	}

	if other := choose(g.at(otherRegions), now, func(other *Upstream) bool {
		return other.isNeighborOf(u) && other.rank(now) <= rankSilent &&
			other.refusalWithin(avoidStreamedFor, now) == nil
	}); other != nil {
		return other
	}
	return u
}

// willing returns the refusal of a node that would still serve the request, or nil. It prefers a stopping
// node, because a node with a wrong clock may reject a valid session.
func (f failures) willing() (best *refusalError) {
	for _, err := range f {
		e, ok := errors.AsType[*refusalError](err)
		if ok && e.mayServe && (best == nil || e.Code == peerpool.CodeStopping) {
			best = e
		}
	}
	return best
}

// refusalToPassOn returns the refusal that answers a request which no upstream has served, or nil. err is the
// result of Group.try.
func refusalToPassOn(err error) *refusalError {
	all, ok := err.(failures)   //nolint:errorlint // it is what try returns
	if !ok || !Unreached(err) { // the request may have been carried out, which a refusal would conceal
		return nil
	}

	for _, err := range slices.Backward(all) {
		if e, ok := errors.AsType[*refusalError](err); ok && e.response != nil {
			return e
		}
	}
	return nil
}
