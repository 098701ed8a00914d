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

	"github.com/iapmesh/iapmesh/internal/testkit/must"
	"github.com/iapmesh/iapmesh/node/internal/gate"
)

// leaveQuota makes the user's other connections hold so much memory that this connection must wait after
// the given number of bytes. It returns their quota.
func (l *link) leaves(bytes int) *gate.Quota {
	go ssh.DiscardRequests(l.requests)
	others, err := l.stream.Quota.Another()
	must.Do(l.t, err)
	others.Add(128<<20 - bytes)
	return others
}

func TestStalledConnectionEndsAtTheUsersLimit(t *testing.T) {
	t.Parallel()
	for _, direction := range []string{"up", "down"} {
		synctest.Test(t, func(t *testing.T) {
			l := connected(t)
			others := l.leaves(3 << 20)
			idle, _ := l.runs(false)
			var channels []end
			for range 2 {
				user, server := l.open("direct-tcpip", target("db", 1))
				channels = append(channels, map[string]end{"up": user, "down": server}[direction])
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

			if got := all(idle.Stderr()); !strings.Contains(got, "too much of your data") {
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

func TestSlowTransferGoesOnAtTheUsersLimit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		l.leaves(-1)
		user, server := l.open("direct-tcpip", target("db", 1))

		go func() { _, _ = server.Write(make([]byte, 5<<20)) }()
		for range 20 {
			time.Sleep(10 * time.Second)
			_, err := io.CopyN(io.Discard, user, 256<<10)
			must.Do(t, err)
		}
		l.runs(false)
	})
}

func TestOnlyDataThatWaitsIsCounted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		others := l.leaves(256 << 10)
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

func TestChannelCountsAsAConnection(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		user, _ := l.runs(false)

		for err := error(nil); err == nil; {
			_, err = l.stream.Quota.Another()
		}
		l.refusesChannel("session", nil, "too many open connections")

		must.Do(t, user.Close())
		synctest.Wait()
		l.runs(false)
	})
}

// quotaInUse returns how many bytes the user's connections hold apart from others, with a precision of 64
// KiB. others must hold nothing.
func counted(others *gate.Quota) int {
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
func TestAllThatWaitsInTheLibraryIsCounted(t *testing.T) { //nolint:paralleltest // see above
	// Each case makes the gateway receive more than 3 MiB. The server buffers 2 MiB per channel and reads
	// nothing.
	for name, send := range map[string]func(*link) (atServer int){
		"packets of one byte": func(l *link) int {
			user, _ := l.open("direct-tcpip", target("db", 1))
			_, _ = user.Write(make([]byte, 2<<20+1))
			for range 100_000 {
				_, _ = user.Write([]byte{1})
			}
			return 2<<20 + 256<<10
		},
		"full packets": func(l *link) int {
			for range 4 {
				user, _ := l.open("session", nil)
				_, _ = user.Write(make([]byte, 2<<20))
			}
			return 0
		},
		"standard error of the user": func(l *link) int {
			for range 3 {
				user, _ := l.runs(false)
				_, _ = user.Stderr().Write(make([]byte, 2<<20))
			}
			return 0
		},
		"requests behind one without a reply": func(l *link) int {
			for range 8 {
				user, _ := l.runs(false)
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
				others := l.leaves(128 << 20)
				before := heap()
				atServer := send(l)
				time.Sleep(time.Minute)
				// The margin allows for the fixed-size buffers of both ends and the gateway.
				if took, got := heap()-before-atServer, counted(others); took > got+3<<19 {
					t.Errorf("the heap grew by %d KiB but the quota counts %d KiB, want a difference of at most 1.5 MiB",
						took>>10, got>>10)
				}
			})
		})
	}
}

func TestHeadersStopCountingBesideASlowOrEndedChannel(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		others := l.leaves(128 << 20)
		ended, _ := l.runs(false)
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
		if got := counted(others); got > 0 {
			t.Errorf("%d KiB of the quota are still in use, want 0", got>>10)
		}
	})
}

func TestLargePacketCountsAsConnections(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l := connected(t)
		l.refusesChannel("session", make([]byte, 2<<10), "too long")

		user, server := l.runs(false)
		for err := error(nil); err == nil; {
			_, err = l.stream.Quota.Another()
		}

		l.passes(user, server, "env", make([]byte, 32<<10))
		go func() { _, _ = user.SendRequest("env", false, make([]byte, 64<<10)) }()
		if got := all(user.Stderr()); !strings.Contains(got, "too many open connections") {
			t.Errorf("the user's stderr = %q, want \"too many open connections\"", got)
		}
	})
}

// droppingConn discards incoming data while drop is set.
type deaf struct {
	net.Conn
	set atomic.Bool
}

func (d *deaf) Read(p []byte) (int, error) {
	for {
		if n, err := d.Conn.Read(p); err != nil || !d.set.Load() {
			return n, err
		}
	}
}

func TestDataCountsDuringAKeyExchangeThatDoesNotEnd(t *testing.T) {
	t.Parallel()
	const size = 4<<20 - 256<<10 // two windows, which the library opens in steps
	for direction, least := range map[string]int{"up": 1 << 20, "down": 2 << 20} {
		t.Run(direction, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := newLink(t)
				conn := &deaf{Conn: l.userEnd}
				l.userEnd, l.client.RekeyThreshold, l.stream.Route.SSH.Forward = conn, 2*size+64<<10, true
				must.Do(t, l.connect("deploy"))
				others := l.leaves(128 << 20)

				var servers []end
				for range 2 { // the server buffers 2 MiB per channel
					user, server := l.open("direct-tcpip", target("db", 1))
					servers = append(servers, server)
					if direction == "down" {
						go func() { _, _ = io.Copy(io.Discard, server) }()
					}
					_, _ = user.Write(make([]byte, size))
				}

				last, server := l.open("direct-tcpip", target("db", 1))
				conn.set.Store(true)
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
				if got := counted(others); got < least {
					t.Errorf("%d KiB of the quota are in use, want at least %d bytes", got>>10, least)
				}
			})
		})
	}
}
