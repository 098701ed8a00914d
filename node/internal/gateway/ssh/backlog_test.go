package ssh_test

import (
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/gate"
)

// leaves has other connections of the user hold so much that this one must wait after some bytes.
func (l *link) leaves(bytes int) *gate.Quota {
	others, err := l.stream.Quota.Another()
	must(l.t, err)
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
			// The other end takes 2 MiB, and reads nothing.
			go func() { _, _ = channels[0].Write(make([]byte, 4<<20)) }()
			time.Sleep(time.Minute)
			if others.MustWait(1 << 20) {
				t.Errorf("%s: one window counts as more than 3 MiB", direction)
			}
			go func() { _, _ = channels[1].Write(make([]byte, 4<<20)) }()
			time.Sleep(29 * time.Second)
			others.Add(-64 << 10)
			if others.MustWait(1 << 20) {
				t.Errorf("%s: the gateway has read on beyond the limit", direction)
			}
			others.Add(64 << 10)
			if got := all(idle.Stderr()); !strings.Contains(got, "too much of your data") {
				t.Errorf("%s: the user reads %q", direction, got)
			}
			<-l.served
			others.Add(3 << 20)
			if !errors.Is(l.err, gate.ErrTooManyBytes) || others.MustWait(1<<20) {
				t.Errorf("%s: it ends with %v, or its bytes still count", direction, l.err)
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
			must(t, err)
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
		for range 8000 { // their headers are more than what is left
			_, _ = server.Write([]byte{1})
			_, _ = user.Read([]byte{0})
			time.Sleep(10 * time.Millisecond)
		}
		if others.MustWait(1 << 20) {
			t.Error("headers count")
		}
		others.Add(-4 << 20)
		_, _ = server.Write(make([]byte, 3<<20))
		synctest.Wait()
		must(t, user.Close())
		time.Sleep(3 * time.Second)
		others.Add(4 << 20)
		if others.MustWait(1 << 20) {
			t.Error("the data of a closed channel counts")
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
		must(t, user.Close())
		synctest.Wait()
		l.runs(false)
	})
}
