package peer

import (
	"context"
	"errors"
	"net"
	"time"
)

// connectError is the failure of a TCP handshake.
type connectError struct{ error }

func (e connectError) Unwrap() error { return e.error }

// observe passes the outcome of a direct dial to DialConfig.Observe. It skips outcomes that say nothing about
// the network, such as a canceled dial or a refused certificate.
func (d *Dialer) observe(ctx context.Context, node string, c *Conn, err error) {
	switch {
	case d.config.Observe == nil:
	case err == nil:
		d.config.Observe(node, c.roundTrip, nil)
	case errors.Is(ctx.Err(), context.DeadlineExceeded), ctx.Err() == nil && errors.As(err, new(connectError)):
		d.config.Observe(node, 0, err)
	}
}

// roundTripOf returns the round-trip time of a new connection. It prefers the kernel's measurement, because
// the duration of the TCP handshake also includes the DNS lookup and any time spent waiting for a CPU.
func roundTripOf(raw net.Conn, handshake time.Duration) time.Duration {
	if kernel := minRoundTrip(raw); kernel > 0 {
		return kernel
	}
	return handshake
}
