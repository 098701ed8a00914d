package hostcmd

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/pprofserver"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node"
)

// pprofGrace is how long an open profile can delay the exit. It must fit into the second that the systemd
// unit and the Helm chart allow beyond the node's own shutdown deadline.
const pprofGrace = 500 * time.Millisecond

// startPprof serves listen.pprof, if it is set, until stop is called. The server ignores the cancellation of
// ctx, so that a node that hangs while it shuts down can still be inspected.
func startPprof(ctx context.Context, config *node.Config, logger *slog.Logger) (stop func(), err error) {
	if config.Listen.Pprof == "" {
		return func() {}, nil
	}

	// Report mistakes in the same words as "iapmesh check", before any port is open.
	if err := config.Preflight(false); err != nil {
		return nil, err
	}
	l, err := pprofserver.Listen(config.Listen.Pprof)
	if err != nil {
		return nil, diag.InField("listen.pprof", err)
	}

	serving, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var server sync.WaitGroup
	server.Go(func() {
		if err := pprofserver.Serve(serving, l, pprofGrace); err != nil {
			logger.Warn("the pprof listener failed; the node continues without it", "error", err)
		}
	})
	logger.Info("serving pprof profiles", "url", "http://"+l.Addr().String()+"/debug/pprof/")

	return func() {
		cancel()
		server.Wait()
	}, nil
}
