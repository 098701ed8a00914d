package upstream

import (
	"context"
	"errors"
	"net"
	"net/http"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/peerpool"
)

// Nodes reaches nodes of other regions, which forward requests to applications there.
type Nodes interface {
	// Dial connects to the node with this id.
	Dial(ctx context.Context, id string) (net.Conn, error)
	// Send changes a request to the application into one to a node, and sends it over a connection to that
	// node. A DialError says that the node could not reach the application.
	Send(r *http.Request, over http.RoundTripper) (*http.Response, error)
}

// NodeURL is the beginning of the Config.URL of a node; its name follows. Config.Node is empty if no node can
// get the requests.
const NodeURL = schemeNode + "://"

const (
	// SmallBody is the length of a request's body up to which it goes over the connection that all requests to a
	// node share. There, one application that reads a long body slowly would hold up the bodies of others.
	SmallBody = peerpool.SmallBody

	schemeNode = "node"
)

var errNoNode = errors.New("no proxy that can reach the application serves this route")

// IsNode reports whether the upstream is a node of another region.
func (u *Upstream) IsNode() bool { return u.connections != nil }

// connectionsFor returns the connections to the node for a request.
func (u *Upstream) connectionsFor(r *http.Request) http.RoundTripper {
	if u.config.Answer > 0 && peerpool.IsGRPCStream(r) { // the pool applies the timeout to all requests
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
	res, err := u.nodes.Send(r, u.connectionsFor(r))
	if err == nil {
		u.connections.health.SetLastResponse(time.Now().UnixNano())
	}
	return res, err
}

// Config returns the upstream's Config. Its Address is set if the upstream is one of several addresses.
func (u *Upstream) Config() Config {
	c := u.config
	if u.oneOfSeveral.Load() {
		c.Address = u.dialer.address
	}
	return c
}

// nodeError says that there was no connection to a node.
type nodeError struct{ error }

func (e nodeError) Unwrap() error { return e.error }

// NoNode reports whether an error of Do says that only nodes of other regions can reach the application, and
// that there was no connection to any of them.
func NoNode(err error) bool {
	all, ok := err.(failures) //nolint:errorlint // it is what Do returns
	return ok && !slices.ContainsFunc(all, func(err error) bool { return !errors.As(err, new(nodeError)) })
}
