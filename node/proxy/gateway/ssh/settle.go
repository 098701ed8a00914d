package ssh

import (
	"io"
	"time"

	"golang.org/x/crypto/ssh"
)

const (
	window = 2 << 20 // what the library buffers for an unread channel; not configurable
	// settleFrom is the backlog size above which settling starts. A smaller backlog fits in the bytes that
	// every connection may use, even if the user's quota is exhausted.
	settleFrom = 32 << 10
	settleEach = time.Second
)

// source reads a channel's data or stderr stream. The fields after from are guarded by the backlog's mu.
type source struct {
	of   *backlog
	from io.Reader

	old   int  // upper bound on the data buffered before the current settle round
	stale bool // the last Read started before the current round
	calls int  // incremented on entering and leaving Read, so it is odd during a Read
	seen  int  // value of calls when settle last checked
	ended bool // Read has returned io.EOF
}

// newSource registers a source. It must be called before the channel can receive data. The caller must set
// from before the first Read, and call close when the channel is gone.
func (b *backlog) newSource() *source {
	b.mu.Lock()
	defer b.mu.Unlock()
	s := &source{of: b}
	b.sources[s] = struct{}{}
	return s
}

func (s *source) close() {
	s.of.mu.Lock()
	defer s.of.mu.Unlock()
	delete(s.of.sources, s)
}

func (s *source) Read(p []byte) (int, error) {
	b := s.of
	b.mu.Lock()
	s.calls++
	s.stale = false
	b.mu.Unlock()

	n, err := s.from.Read(p)

	b.mu.Lock()
	defer b.mu.Unlock()
	s.calls++
	s.ended = s.ended || err != nil
	b.fresh = max(0, b.fresh-max(0, n-s.old))
	s.old = max(0, s.old-n)
	if n < len(p) && !s.stale {
		s.old = 0
	}

	if n > 0 {
		b.passed = time.Now()
		b.hold(max(0, b.held-n))
	}
	return n, err
}

// settle periodically releases the quota for bytes that are no longer in memory, until the connection is
// closed. It works in rounds. A round ends when all data that arrived before it started has been consumed.
// After that, only the bytes that arrived during the round stay charged. While one channel is stuck, the
// round cannot end, so the packet headers of all other channels stay charged too, because they cannot be
// attributed to a channel.
func (b *backlog) settle(conn ssh.Conn) {
	for {
		select {
		case <-b.closed:
			return
		case <-b.grown:
		}
		if !b.beginRound() {
			continue
		}
		for done := false; !done; {
			if !b.pause(settleEach) {
				return
			}
			done = b.endRound(conn)
		}
	}
}

// beginRound starts a settle round and reports whether there is anything to settle.
func (b *backlog) beginRound() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.fresh, b.busyFor = 0, 0
	for s := range b.sources {
		s.old, s.stale, s.seen = window, true, s.calls
	}
	return b.held > settleFrom
}

// endRound ends the round and lowers held if no data from before the round remains. It reports whether the
// round ended.
func (b *backlog) endRound(conn ssh.Conn) bool {
	idle, ended, free := b.pollSources()
	for _, s := range ended { // the library keeps accepting data after EOF
		_, _ = io.Copy(io.Discard, s)
	}
	if !free || !b.isSending(conn) {
		return false
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	for _, s := range idle {
		s.old = 0
	}

	for s := range b.sources {
		if s.old > 0 {
			return false
		}
	}
	b.hold(min(b.held, b.fresh))
	return true
}

// pollSources examines the sources that may hold old data. It returns those that have been blocked in one
// Read since the last poll, and those that have reached EOF. It also reports whether the round can make
// progress.
func (b *backlog) pollSources() (idle, ended []*source, free bool) {
	b.mu.Lock()
	defer b.mu.Unlock()

	stuck := false
	for s := range b.sources {
		switch {
		case s.old == 0:
		case s.ended:
			ended = append(ended, s)
		case s.calls == s.seen && s.calls%2 == 1:
			idle = append(idle, s)
		default:
			stuck = true
		}
		s.seen = s.calls
	}

	// Read also writes window updates. While writes are blocked, a blocked Read may not be waiting for data.
	free = b.busy == 0 && b.busyFor < settleEach/2 && (len(idle) > 0 || !stuck)
	b.busyFor = 0
	return idle, ended, free
}

// isSending reports whether the library is sending writes, rather than queuing them during a key exchange. It
// tests this with a keep-alive, because the library does not expose that state.
func (b *backlog) isSending(conn ssh.Conn) bool {
	before, began := b.sentBytes(), time.Now()
	_, _, err := conn.SendRequest(keepAlive, false, nil)
	return err == nil && b.sentBytes() > before && time.Since(began) < settleEach/2
}
