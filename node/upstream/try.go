package upstream

import (
	"context"
	"strings"

	"github.com/iapmesh/iapmesh/internal/wire/scheme"
)

// Try asks an upstream once, over a new connection, and changes nothing that requests use. It sends the
// health check of the Config. Without one, it sends HEAD / for a host, and returns the status; an empty host
// is that of the URL. To a node or a TCP application it only connects. Without a connection, the error is a
// DialError.
func (p *Pool) Try(ctx context.Context, c Config, host string) (status int, err error) {
	u, err := p.newUpstream(c)
	if err != nil {
		return 0, err
	}
	defer u.closeIdle()
	switch {
	case c.Health == HealthTCP && u.dialer.tls != nil:
		conn, err := u.dialer.dialTLS(ctx, nil)
		if err != nil {
			return 0, err
		}
		return 0, conn.Close()
	case c.Health == HealthTCP || scheme.Of(c.URL).Tunnel() || strings.HasPrefix(c.URL, NodeURL):
		return 0, u.accepts(ctx)
	case c.Health == HealthGRPC:
		return 0, u.serves(ctx)
	case c.Health != "":
		return 0, u.answers(ctx)
	}
	return u.askRoot(ctx, host, "iapmesh doctor")
}
