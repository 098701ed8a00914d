package upstream

import (
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/internal/peerpool"
)

// Nodes connects to nodes in other regions, which forward requests to the applications there.
type Nodes interface {
	peerpool.Host

	// Dial connects to the node with the given ID.
	Dial(ctx context.Context, id string) (net.Conn, error)
	// Send rewrites an application request as a request to a node, and sends it over the given transport to
	// that node. A DialError means that the node could not reach the application. If r is Replayable, Send
	// leaves its body ready for another attempt.
	Send(r *http.Request, transport http.RoundTripper) (*http.Response, error)
}

// NodeURL is the prefix of a node's Config.URL, and is followed by the node's name. Config.Node is empty if
// no node can take the requests.
const NodeURL = schemeNode + "://"

const (
	// SmallBody is the maximum size of a request body that is sent over the shared connection to a node. On
	// that connection, an application that reads a large body slowly would stall the bodies of other requests.
	SmallBody = peerpool.SmallBody

	schemeNode = "node"
)

var errNoNode = errors.New("no proxy that can reach the application serves this route")

// IsNode reports whether the upstream is a node of another region.
func (u *Upstream) IsNode() bool { return u.connections != nil }

// connectionsFor returns the transport to use for sending r to the node.
func (u *Upstream) connectionsFor(r *http.Request) http.RoundTripper {
	// The pool would apply the header timeout to streams too.
	if u.config.Answer > 0 && peerpool.IsGRPCStream(r) {
		return u.connections.grpc
	}
	return u.connections.link.pool.Load().For(u.config.Route)
}

// dialNode connects to the node.
func (u *Upstream) dialNode(ctx context.Context) (net.Conn, error) {
	if u.config.Node == "" {
		return nil, nodeError{errNoNode}
	}
	if r, ok := ctx.Value(raceKey{}).(*race); ok && r.first.connections == u {
		return r.connect(ctx)
	}
	return u.connectNode(ctx)
}

// sendToNode sends a request over the connections that all routes share.
func (u *Upstream) sendToNode(r *http.Request) (*http.Response, error) {
	onRoute, onNode := u.refused.Load(), u.connections.refused.Load()
	res, err := u.nodes.Send(r, u.connectionsFor(r))
	if err != nil {
		return nil, err
	}

	u.connections.health.SetLastResponse(time.Now().UnixNano())
	if refusal, ok := peerpool.RefusalIn(res.Header); ok {
		return u.noteRefusal(r, res, refusal)
	}

	// The response disproves only the refusals that preceded its request.
	if onRoute != nil || onNode != nil {
		u.refused.CompareAndSwap(onRoute, nil)
		u.connections.refused.CompareAndSwap(onNode, nil)
	}
	return res, nil
}

// Config returns the upstream's Config. Its Address is set if the upstream is one of several addresses.
func (u *Upstream) Config() Config {
	c := u.config
	if u.oneOfSeveral.Load() {
		c.Address = u.dialer.address
	}
	return c
}

// nodeError reports a failure to connect to a node.
type nodeError struct{ error }

func (e nodeError) Unwrap() error { return e.error }

// NoNode reports whether an error from Do means that the application is reachable only through nodes in other
// regions, and none of those nodes could be reached.
func NoNode(err error) bool {
	all, ok := err.(failures) //nolint:errorlint // it is what Do returns
	return ok && !slices.ContainsFunc(all, func(err error) bool { return !errors.As(err, new(nodeError)) })
}
