package reverse

import (
	"context"
	"net"
	"time"
)

const relayLate = 500 * time.Millisecond // then more relays are asked

// way is one attempt to connect.
type way func(context.Context) outcome

type outcome struct {
	conn  net.Conn
	relay string // empty: none was used
	err   error
}

// race returns the first connection, or else the first error of a relay. It begins with some ways, and adds
// two whenever one fails or all are late.
func race(ctx context.Context, ways []way, atOnce int) (failed outcome) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	outcomes, over := make(chan outcome), make(chan struct{})
	defer close(over)
	late := time.NewTicker(relayLate)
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
