package nodetest

import (
	"context"
	"net"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// dialer returns the dial function for the node. A node with a tunnel endpoint is behind a simulated
// firewall, which lets it reach only that endpoint or its HTTP proxy.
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

// SetRolloutRevision sets IAPMESH_ROLLOUT_REVISION for the node's next start.
func (r *Region) SetRolloutRevision(revision string) { r.rolloutRevision = revision }

// getenv hides the test's real environment variables from the node.
func (r *Region) getenv(name string) string {
	return map[string]string{"HTTPS_PROXY": r.httpsProxy, "IAPMESH_ROLLOUT_REVISION": r.rolloutRevision}[name]
}
