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
func race(ctx context.Context, ways []attempt, atOnce int) (failed outcome) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	outcomes, over := make(chan outcome), make(chan struct{})
	defer close(over)
	late := time.NewTicker(hedgeDelay)
	defer late.Stop()

	for running, more := 0, atOnce; ; more = 2 {
		for ; more > 0 && len(ways) > 0 && ctx.Err() == nil; more-- {
			try := ways[0]
			ways = ways[1:]
			running++
			go func() {
				got := try(ctx)
				select {
				case outcomes <- got:
				case <-over:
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
		case <-late.C:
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
