package recording_test

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/internal/recording"
)

func TestLaterSharesTheNextSync(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &permit{ctx: t.Context()}
		r := recording.New(p)
		_ = r.Event("statement", nil)
		r.Later("result", nil)
		_ = r.Event("statement", nil)
		r.Later("result", nil)
		time.Sleep(time.Minute)
		synctest.Wait()
		r.Later("result", nil)
		r.Close()
		p.want(t, "1 statement 0", "2 result 0, 3 statement 0", "4 result 0", "5 result 0, 6 end 0 true")
	})
}

func TestEventsAreSlowedByTheirWholeSize(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p, began := &permit{ctx: t.Context()}, time.Now()
		events := make([]recording.Event, 65+2*256) // the burst, and two seconds
		for i := range events {
			events[i].Detail = map[string]string{"event": "statement"}
		}
		if err := recording.New(p).Events(t.Context(), events...); err != nil || len(p.syncs) != 1 {
			t.Errorf("%d syncs, %v", len(p.syncs), err)
		}
		if took := time.Since(began).Round(time.Millisecond); took != 2*time.Second {
			t.Errorf("it took %s", took)
		}
	})
}
