package peerpool

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"
)

func TestLedgerNeverVouchesForAReceivedTicket(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l, random := NewLedger(), rand.New(rand.NewPCG(1, 2))
		received, withdrawn := map[uint64]time.Time{}, map[uint64]bool{}

		for range 5000 {
			time.Sleep(time.Millisecond)
			number := random.Uint64N(2000) - 1000 // the numbers wrap around zero and need more than maxRanges ranges

			if random.IntN(10) > 0 {
				if l.receive("a", number) == withdrawn[number] {
					t.Fatalf("ticket %d was handled wrongly; withdrawn: %t", number, withdrawn[number])
				}
				if _, again := received[number]; !again && !withdrawn[number] {
					received[number] = time.Now()
				}
				continue
			}

			unseenFor := l.withdraw("a", number)
			withdrawn[number] = unseenFor > 0
			if at, ok := received[number]; ok && unseenFor > time.Since(at) || !ok && unseenFor == 0 {
				t.Fatalf("ticket %d is unseen for %s; received: %t", number, unseenFor, ok)
			}
			if !l.receive("b", number) {
				t.Fatal("one sender has withdrawn another sender's ticket")
			}
		}

		if n := len(l.senders["a"].received); n > maxRanges {
			t.Errorf("%d ranges, want at most %d", n, maxRanges)
		}

		time.Sleep(2 * ledgerRetention)
		if got := l.withdraw("c", 1); got != ledgerRetention || len(l.senders) != 1 {
			t.Errorf("after two hours: unseen for %s, %d senders", got, len(l.senders))
		}
	})
}
