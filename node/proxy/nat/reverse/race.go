package reverse

import (
	"context"
	"net"
	"time"
)

const hedgeDelay = 500 * time.Millisecond // delay before trying additional relays

// attempt is one way to connect to a site, either directly or through a relay.
type attempt func(context.Context) outcome

type outcome struct {
	conn  net.Conn
	relay string // empty if no relay was used
	err   error
}

// race runs hedged connection attempts. It starts atOnce attempts, and adds two more whenever one fails or
// hedgeDelay elapses. It returns the first connection or, if all attempts fail, the first error from a relay.
func race(ctx context.Context, attempts []attempt, atOnce int) (failed outcome) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	outcomes, done := make(chan outcome), make(chan struct{})
	defer close(done)
	hedge := time.NewTicker(hedgeDelay)
	defer hedge.Stop()

	for running, more := 0, atOnce; ; more = 2 {
		for ; more > 0 && len(attempts) > 0 && ctx.Err() == nil; more-- {
			try := attempts[0]
			attempts = attempts[1:]
			running++
			go func() {
				got := try(ctx)
				select {
				case outcomes <- got:
				case <-done:
					if got.conn != nil {
						got.conn.Close()
					}
				}
			}()
		}

		if running == 0 {
			return failed
		}

		select {
		case <-hedge.C:
		case got := <-outcomes:
			if got.conn != nil {
				return got
			}
			running--
			if failed.err == nil && got.relay != "" {
				failed = got
			}
		}
	}
}
