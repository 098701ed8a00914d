package ssh

import (
	"io"
	"time"

	"golang.org/x/crypto/ssh"
)

const (
	window     = 2 << 20  // what the library takes for a channel that nobody reads. It has no setting
	settleFrom = 32 << 10 // less is within what each connection may have at the user's limit
	settleEach = time.Second
)

// source is the data or the standard error of a channel. The fields below from are guarded by mu of the
// backlog.
type source struct {
	of   *backlog
	from io.Reader

	old   int  // the most data that it can have from before this round of settle
	stale bool // the last Read began before this round
	calls int  // beginnings and ends of Read, so it is odd during one
	seen  int  // calls, when settle last looked
	ended bool // Read has returned io.EOF
}

// newSource must be called before the channel can get data, and close when it is gone. Set from before the
// first Read.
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

// settle takes out of held what is no longer in memory, until the connection is closed. It works in rounds.
// A round ends when nothing is left that has arrived before it, and then only what is fresh counts. So while
// one channel is stuck, the headers of all others keep counting: nothing tells whose they are.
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
		for over := false; !over; {
			if !b.pause(settleEach) {
				return
			}
			over = b.endRound(conn)
		}
	}
}

// beginRound reports whether there is anything to settle.
func (b *backlog) beginRound() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.fresh, b.busyFor = 0, 0
	for s := range b.sources {
		s.old, s.stale, s.seen = window, true, s.calls
	}
	return b.held > settleFrom
}

// endRound lowers held and returns true, if it finds nothing old.
func (b *backlog) endRound(conn ssh.Conn) bool {
	idle, ended, free := b.look()
	for _, s := range ended { // the library takes data after the end, too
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

// look returns the sources that may have old data, and have been in one Read since the last look, or have
// ended. It also reports whether the round can get further now.
func (b *backlog) look() (idle, ended []*source, free bool) {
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
	// A Read also writes, to open the window. While writes wait, it may not be waiting for data.
	free = b.busy == 0 && b.busyFor < settleEach/2 && (len(idle) > 0 || !stuck)
	b.busyFor = 0
	return idle, ended, free
}

// isSending is false during a key exchange, when the library holds its writes back. It has no other way to
// say so.
func (b *backlog) isSending(conn ssh.Conn) bool {
	before, began := b.sentBytes(), time.Now()
	_, _, err := conn.SendRequest(keepAlive, false, nil)
	return err == nil && b.sentBytes() > before && time.Since(began) < settleEach/2
}
