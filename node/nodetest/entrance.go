package nodetest

import (
	"context"
	"net"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// dialer is how the node connects to others. One with an entrance is behind a firewall that lets it reach
// only that, or its HTTP proxy.
func (r *Region) dialer() func(context.Context, string, string) (net.Conn, error) {
	dial, open := r.mesh.network.dialFrom(r.config.Listen.Mesh, r.from), r.config.Entrance
	if r.httpsProxy != "" {
		open = r.httpsProxy
	}
	return func(ctx context.Context, kind, to string) (net.Conn, error) {
		if open != "" && !strings.HasSuffix(open, to) {
			return nil, fault.New(fault.Unavailable, "dial %s: the firewall of the test refuses it", to)
		}
		return dial(ctx, kind, to)
	}
}

// getenv keeps the environment of the test from the node.
func (r *Region) getenv(name string) string {
	return map[string]string{"HTTPS_PROXY": r.httpsProxy}[name]
}
