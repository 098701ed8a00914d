package reverse

import (
	"net"
	"time"

	"golang.org/x/sys/unix"
)

const lookEvery = 2 * time.Second

// watchUnacknowledged closes a connection whose data or window probes go unacknowledged for limit. In that
// state, TCP sends no keep-alives and would retransmit for 15 minutes. TCP_USER_TIMEOUT is unsuitable,
// because it also closes a connection whose reader has merely paused.
func watchUnacknowledged(c *net.TCPConn, limit time.Duration) {
	raw, err := c.SyscallConn()
	if err != nil {
		return // the connection is closed
	}

	_ = raw.Control(func(fd uintptr) { // Linux before 6.15 probes a full window only every two minutes
		_ = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_RTO_MAX_MS, int(lostAfter.Milliseconds()/2))
	})

	var segments uint32
	var waited bool // whether an ACK was outstanding at the previous poll
	lastHeard := time.Now()
	var poll func()
	poll = func() {
		var info *unix.TCPInfo
		var err error
		if raw.Control(func(fd uintptr) {
			info, err = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		}) != nil || err != nil {
			return // the connection is closed
		}

		waits := info.Unacked > 0 || info.Probes > 0
		if info.Segs_in != segments {
			segments, lastHeard = info.Segs_in, time.Now()
		} else if waits && waited && time.Since(lastHeard) >= limit {
			_ = c.SetLinger(0) // otherwise the kernel keeps retransmitting
			_ = c.Close()
			return
		}

		waited = waits
		time.AfterFunc(lookEvery, poll)
	}

	time.AfterFunc(lookEvery, poll)
}
