package ssh_test

import (
	"errors"
	"io"
	"net"
	"runtime"
	"sort"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// leaveQuota makes the user's other connections hold so much memory that this connection must wait after
// the given number of bytes. It returns their quota.
func (l *proxiedConn) leaveQuota(bytes int) *gate.Quota {
	go ssh.DiscardRequests(l.requests)
	others, err := l.stream.Quota.Another()
	must.Do(l.t, err)
	others.Add(128<<20 - bytes)
	return others
}

func TestStalledConnectionIsClosedAtUsersMemoryLimit(t *testing.T) {
	t.Parallel()
	for _, direction := range []string{"up", "down"} {
		synctest.Test(t, func(t *testing.T) {
			l := connected(t)
			others := l.leaveQuota(3 << 20)
			idle, _ := l.startCommand(false)
			var channels []channelEnd
			for range 2 {
				user, server := l.open("direct-tcpip", target("db", 1))
				channels = append(channels, map[string]channelEnd{"up": user, "down": server}[direction])
			}

			// The receiving end buffers 2 MiB and reads nothing.
			go func() { _, _ = channels[0].Write(make([]byte, 4<<20)) }()
			time.Sleep(time.Minute)
			if others.MustWait(1 << 20) {
				t.Errorf("%s: one stalled channel uses more than 3 MiB of the quota, want less", direction)
			}

			go func() { _, _ = channels[1].Write(make([]byte, 4<<20)) }()
			time.Sleep(29 * time.Second)
			others.Add(-64 << 10)
			if others.MustWait(1 << 20) {
				t.Errorf("%s: the gateway kept reading beyond the user's limit", direction)
			}
			others.Add(64 << 10)

			if got := readAll(idle.Stderr()); !strings.Contains(got, "too much of your data") {
				t.Errorf("%s: the user's stderr = %q, want \"too much of your data\"", direction, got)
			}
			<-l.served
			others.Add(3 << 20)
			if !errors.Is(l.err, gate.ErrTooManyBytes) || others.MustWait(1<<20) {
				t.Errorf("%s: Serve returned %v, want ErrTooManyBytes and the connection's quota released", direction, l.err)
			}
		})
	}
}

func TestSlowTransferContinuesAtUsersMemoryLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		l.leaveQuota(-1)
		user, server := l.open("direct-tcpip", target("db", 1))

		go func() { _, _ = server.Write(make([]byte, 5<<20)) }()
		for range 20 {
			time.Sleep(10 * time.Second)
			_, err := io.CopyN(io.Discard, user, 256<<10)
			must.Do(t, err)
		}
		l.startCommand(false)
	})
}

func TestQuotaCountsOnlyBufferedData(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		others := l.leaveQuota(256 << 10)
		user, server := l.open("direct-tcpip", target("db", 1))

		for range 8000 { // the packet headers add up to more than the remaining quota
			_, _ = server.Write([]byte{1})
			_, _ = user.Read([]byte{0})
			time.Sleep(10 * time.Millisecond)
		}
		if others.MustWait(1 << 20) {
			t.Error("the headers of delivered packets still count against the quota")
		}

		others.Add(-4 << 20)
		_, _ = server.Write(make([]byte, 3<<20))
		synctest.Wait()
		must.Do(t, user.Close())
		time.Sleep(3 * time.Second)
		others.Add(4 << 20)
		if others.MustWait(1 << 20) {
			t.Error("the buffered data of a closed channel still counts against the quota")
		}
	})
}

func TestChannelCountsAgainstConnectionLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		user, _ := l.startCommand(false)

		for err := error(nil); err == nil; {
			_, err = l.stream.Quota.Another()
		}
		l.refusesChannel("session", nil, "too many open connections")

		must.Do(t, user.Close())
		synctest.Wait()
		l.startCommand(false)
	})
}

// quotaInUse returns how many bytes the user's connections hold apart from others, with a precision of 64
// KiB. others must hold nothing.
func quotaInUse(others *gate.Quota) int {
	const step = 64 << 10
	return step * sort.Search(128<<20/step, func(i int) bool {
		others.Add(128<<20 - (i+1)*step)
		defer others.Add((i+1)*step - 128<<20)
		return !others.MustWait(1 << 20)
	})
}

func heap() int {
	var m runtime.MemStats
	runtime.GC()
	runtime.GC() // a second collection empties sync.Pool
	runtime.ReadMemStats(&m)
	return int(m.HeapAlloc)
}

// This test is not parallel, because it measures the heap.
func TestQuotaCoversDataBufferedInSSHLibrary(t *testing.T) { //nolint:paralleltest // see above
	// Each case makes the gateway receive more than 3 MiB. The server buffers 2 MiB per channel and reads
	// nothing.
	for name, send := range map[string]func(*proxiedConn) (atServer int){
		"packets of one byte": func(l *proxiedConn) int {
			user, _ := l.open("direct-tcpip", target("db", 1))
			_, _ = user.Write(make([]byte, 2<<20+1))
			for range 100_000 {
				_, _ = user.Write([]byte{1})
			}
			return 2<<20 + 256<<10
		},
		"full packets": func(l *proxiedConn) int {
			for range 4 {
				user, _ := l.open("session", nil)
				_, _ = user.Write(make([]byte, 2<<20))
			}
			return 0
		},
		"standard error of the user": func(l *proxiedConn) int {
			for range 3 {
				user, _ := l.startCommand(false)
				_, _ = user.Stderr().Write(make([]byte, 2<<20))
			}
			return 0
		},
		"requests behind one without a reply": func(l *proxiedConn) int {
			for range 8 {
				user, _ := l.startCommand(false)
				go func() { _, _ = user.SendRequest("env", true, nil) }()
				synctest.Wait()
				for range 15 {
					_, _ = user.SendRequest("env", false, make([]byte, 32<<10))
				}
			}
			return 0
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := connected(t)
				others := l.leaveQuota(128 << 20)
				before := heap()
				atServer := send(l)
				time.Sleep(time.Minute)
				// The margin allows for the fixed-size buffers of both ends and the gateway.
				if took, got := heap()-before-atServer, quotaInUse(others); took > got+3<<19 {
					t.Errorf("the heap grew by %d KiB but the quota counts %d KiB, want a difference of at most 1.5 MiB",
						took>>10, got>>10)
				}
			})
		})
	}
}

func TestPacketHeaderQuotaIsReleasedOnSlowOrClosedChannel(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		others := l.leaveQuota(128 << 20)
		ended, _ := l.startCommand(false)
		must.Do(t, ended.CloseWrite())
		slow, reader := l.open("direct-tcpip", target("db", 1))
		chatty, echo := l.open("direct-tcpip", target("db", 1))

		go func() { _, _ = slow.Write(make([]byte, 12<<20)) }()
		go func() { _, _ = io.Copy(io.Discard, echo) }()
		for range 48 {
			for range 200 {
				_, _ = chatty.Write([]byte{1})
			}
			time.Sleep(time.Second)
			_, err := io.CopyN(io.Discard, reader, 256<<10)
			must.Do(t, err)
		}

		time.Sleep(5 * time.Second)
		if got := quotaInUse(others); got > 0 {
			t.Errorf("%d KiB of the quota are still in use, want 0", got>>10)
		}
	})
}

func TestLargePacketCountsAgainstConnectionLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		l.refusesChannel("session", make([]byte, 2<<10), "too long")

		user, server := l.startCommand(false)
		for err := error(nil); err == nil; {
			_, err = l.stream.Quota.Another()
		}

		l.wantForwarded(user, server, "env", make([]byte, 32<<10))
		go func() { _, _ = user.SendRequest("env", false, make([]byte, 64<<10)) }()
		if got := readAll(user.Stderr()); !strings.Contains(got, "too many open connections") {
			t.Errorf("the user's stderr = %q, want \"too many open connections\"", got)
		}
	})
}

// droppingConn discards incoming data while drop is set.
type droppingConn struct {
	net.Conn
	drop atomic.Bool
}

func (d *droppingConn) Read(p []byte) (int, error) {
	for {
		if n, err := d.Conn.Read(p); err != nil || !d.drop.Load() {
			return n, err
		}
	}
}

func TestQuotaCountsDataDuringStalledKeyExchange(t *testing.T) {
	t.Parallel()
	const size = 4<<20 - 256<<10 // two windows, which the library opens in steps
	for direction, least := range map[string]int{"up": 1 << 20, "down": 2 << 20} {
		t.Run(direction, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := newProxiedConn(t)
				conn := &droppingConn{Conn: l.userEnd}
				l.userEnd, l.client.RekeyThreshold, l.stream.Route.SSH.Forward = conn, 2*size+64<<10, true
				must.Do(t, l.connect("deploy"))
				others := l.leaveQuota(128 << 20)

				var servers []channelEnd
				for range 2 { // the server buffers 2 MiB per channel
					user, server := l.open("direct-tcpip", target("db", 1))
					servers = append(servers, server)
					if direction == "down" {
						go func() { _, _ = io.Copy(io.Discard, server) }()
					}
					_, _ = user.Write(make([]byte, size))
				}

				last, server := l.open("direct-tcpip", target("db", 1))
				conn.drop.Store(true)
				go func() { _, _ = last.Write(make([]byte, 128<<10)) }() // this write triggers the key exchange
				synctest.Wait()
				if direction == "down" {
					_, _ = server.Write(make([]byte, 2<<20))
				} else {
					for _, server := range servers { // the gateway keeps reading until it can no longer send window adjustments
						go func() { _, _ = io.Copy(io.Discard, server) }()
					}
				}

				time.Sleep(time.Minute)
				if got := quotaInUse(others); got < least {
					t.Errorf("%d KiB of the quota are in use, want at least %d bytes", got>>10, least)
				}
			})
		})
	}
}
