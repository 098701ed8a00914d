package reverse

import (
	"net"
	"time"

	"golang.org/x/sys/unix"
)

const lookEvery = 2 * time.Second

// watchUnacknowledged closes a connection whose data gets no answer. TCP sends no keep-alive then, and would
// try for 15 minutes. TCP_USER_TIMEOUT cannot do this: it also ends a connection whose reader only pauses.
func watchUnacknowledged(c *net.TCPConn) {
	raw, err := c.SyscallConn()
	if err != nil {
		return // it is closed
	}
	var segments uint32
	heard := time.Now()
	var look func()
	look = func() {
		var info *unix.TCPInfo
		var err error
		if raw.Control(func(fd uintptr) {
			info, err = unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO)
		}) != nil || err != nil {
			return // it is closed
		}
		if info.Segs_in != segments {
			segments, heard = info.Segs_in, time.Now()
		} else if info.Unacked > 0 && time.Since(heard) >= lostAfter {
			_ = c.SetLinger(0) // else the kernel goes on trying
			_ = c.Close()
			return
		}
		time.AfterFunc(lookEvery, look)
	}
	time.AfterFunc(lookEvery, look)
}
