package peerpool

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"time"
)

const (
	// ledgerRetention is how long tickets are remembered. It exceeds the time for which TCP retransmits a
	// request.
	ledgerRetention = time.Hour

	// These limits apply per sender. When they are exceeded, the ledger refuses withdrawals, but never
	// requests.
	maxRanges    = 256
	maxWithdrawn = 16 << 10
)

// Ledger records which tickets a proxy has received from other proxies. A ticket is either received or
// withdrawn, whichever happens first. A process has one Ledger, which is safe for concurrent use.
type Ledger struct {
	started time.Time

	mu      sync.Mutex
	senders map[string]*senderTickets // by node ID
}

type senderTickets struct {
	received      []ticketRange // sorted; tickets are consecutive, so there are few ranges
	completeSince time.Time     // tickets that arrived before this time may be missing from received
	withdrawn     map[uint64]time.Time
	usedAt        time.Time
}

type ticketRange struct {
	first, last uint64
	usedAt      time.Time
}

// NewLedger returns an empty Ledger.
func NewLedger() *Ledger {
	return &Ledger{started: time.Now(), senders: map[string]*senderTickets{}}
}

// receive records a ticket. It returns false if the ticket was withdrawn.
func (l *Ledger) receive(sender string, number uint64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()

	s := l.ticketsOf(sender, now)
	if _, withdrawn := s.withdrawn[number]; withdrawn {
		return false
	}

	s.add(number, now)
	return true
}

// withdraw makes receive reject a ticket. It returns how far back the ledger can guarantee that the ticket
// has not arrived, or 0 if the ticket cannot be withdrawn.
func (l *Ledger) withdraw(sender string, number uint64) time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()

	s := l.ticketsOf(sender, now)
	maps.DeleteFunc(s.withdrawn, func(_ uint64, at time.Time) bool { return now.Sub(at) > ledgerRetention })
	if _, received := s.find(number); received || len(s.withdrawn) >= maxWithdrawn {
		return 0
	}

	s.withdrawn[number] = now
	return min(now.Sub(s.completeSince), ledgerRetention)
}

// ticketsOf returns the state for sender, creating it if necessary. The caller must hold l.mu.
func (l *Ledger) ticketsOf(sender string, now time.Time) *senderTickets {
	s := l.senders[sender]
	if s == nil {
		maps.DeleteFunc(l.senders, func(_ string, other *senderTickets) bool {
			return now.Sub(other.usedAt) > ledgerRetention
		})
		s = &senderTickets{completeSince: l.started, withdrawn: map[uint64]time.Time{}}
		l.senders[sender] = s
	}

	s.usedAt = now
	return s
}

// find returns the index of the range that contains the number, or else of the next range.
func (s *senderTickets) find(number uint64) (int, bool) {
	i, _ := slices.BinarySearchFunc(s.received, number, func(r ticketRange, number uint64) int {
		return cmp.Compare(r.last, number)
	})
	return i, i < len(s.received) && s.received[i].first <= number
}

func (s *senderTickets) add(number uint64, now time.Time) {
	i, found := s.find(number)
	if found {
		return
	}

	merged, from, to := ticketRange{number, number, now}, i, i
	if i > 0 && s.received[i-1].last == number-1 {
		merged.first, from = s.received[i-1].first, i-1
	}
	if i < len(s.received) && s.received[i].first == number+1 {
		merged.last, to = s.received[i].last, i+1
	}
	s.received = slices.Replace(s.received, from, to, merged)

	if len(s.received) > maxRanges {
		oldest := slices.MinFunc(s.received, func(a, b ticketRange) int { return a.usedAt.Compare(b.usedAt) })
		s.received = slices.DeleteFunc(s.received, func(r ticketRange) bool { return r.first == oldest.first })
		s.completeSince = oldest.usedAt
	}
}
