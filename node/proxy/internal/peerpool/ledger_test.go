package peerpool

import (
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"
)

func TestLedgerNeverReportsReceivedTicketAsUnseen(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		l, random := NewLedger(), rand.New(rand.NewPCG(1, 2))
		received, withdrawn := map[uint64]time.Time{}, map[uint64]bool{}

		for range 5000 {
			time.Sleep(time.Millisecond)
			number := random.Uint64N(2000) - 1000 // the numbers wrap around zero and need more than maxRanges ranges

			if random.IntN(10) > 0 {
				if l.receive("a", number) == withdrawn[number] {
					t.Fatalf("receive(%d) = %t, want true only if the ticket was not withdrawn", number, withdrawn[number])
				}
				if _, again := received[number]; !again && !withdrawn[number] {
					received[number] = time.Now()
				}
				continue
			}

			unseenFor := l.withdraw("a", number)
			withdrawn[number] = unseenFor > 0
			if at, ok := received[number]; ok && unseenFor > time.Since(at) || !ok && unseenFor == 0 {
				t.Fatalf("withdraw(%d) reports the ticket unseen for %s (received: %t), want at most the time since it was received, and more than 0 if it never was",
					number, unseenFor, ok)
			}
			if !l.receive("b", number) {
				t.Fatal("sender b's ticket was rejected after sender a withdrew the same number, want it accepted")
			}
		}

		if n := len(l.senders["a"].received); n > maxRanges {
			t.Errorf("the ledger holds %d ticket ranges, want at most %d", n, maxRanges)
		}

		time.Sleep(2 * ledgerRetention)
		if got := l.withdraw("c", 1); got != ledgerRetention || len(l.senders) != 1 {
			t.Errorf("after twice the retention: withdraw = %s with %d senders in the ledger, want ledgerRetention and 1 sender",
				got, len(l.senders))
		}
	})
}
