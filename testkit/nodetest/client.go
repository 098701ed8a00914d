package nodetest

import (
	"context"
	"net"
	"net/http"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/node"
)

// Configure changes the node's configuration. The change takes effect at the next start.
func (r *Region) Configure(change func(*node.Config)) { change(&r.config) }

// Client returns an HTTP client with the session's cookies. It uses dial for all connections, regardless of
// the requested address.
func (s *Session) Client(dial func(context.Context) (net.Conn, error)) *http.Client {
	client := dev.Client(dev.Config{CA: s.mesh.services.root.Pool(), Timeout: Patience,
		Dial: func(ctx context.Context, _, _ string) (net.Conn, error) { return dial(ctx) }})
	client.Jar = s.browser.Client.Jar
	s.mesh.t.Cleanup(client.CloseIdleConnections)
	return client
}
