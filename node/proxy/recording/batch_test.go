package recording_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

func TestDeferredEventsAreWrittenWithNextSync(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &fakePermit{ctx: t.Context()}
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

func TestEventsAreThrottledOnlyByByteBudget(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &fakePermit{ctx: t.Context()}
		r := recording.New(p)
		statement := func() recording.Event {
			return recording.Event{Detail: map[string]string{"event": "statement", "sql": strings.Repeat("\x01", 1000)}}
		}
		check := func(what string, wait time.Duration, least int, record func() error) {
			began, before := time.Now(), p.spent
			if err := record(); err != nil || time.Since(began) != wait || p.spent-before < least {
				t.Errorf("%s: took %s and spent %d bytes with error %v, want %v, at least %v bytes and no error",
					what, time.Since(began), p.spent-before, err, wait, least)
			}
		}

		check("within the budget", 0, 1000*6000, func() (err error) {
			for range 1000 {
				err = errors.Join(err, r.Events(t.Context(), statement()), r.Event("open", nil))
			}
			return err
		})

		p.wait = time.Minute
		check("Events", time.Minute, 6000, func() error { return r.Events(t.Context(), statement()) })
		check("Event", time.Minute, 1, func() error { return r.Event("command", nil) })
		check("Value", time.Minute, 4000, func() error {
			return recording.Values(p, recording.NamedValue{Name: "arguments", Data: make([]byte, 3000)})
		})
		check("Output", time.Minute, 1, func() error {
			_, err := r.Output(true).Write([]byte("a"))
			return err
		})
		check("Later", 0, 1, func() error {
			r.Later("result", nil)
			return nil
		})
		check("Urgent", 0, 1, func() error { return r.Urgent("cancel", nil) })

		ctx, stop := context.WithTimeout(t.Context(), time.Second)
		defer stop()
		spent, syncs := p.spent, len(p.syncs)
		if err := r.Events(ctx, statement()); err == nil || p.spent != spent || len(p.syncs) != syncs {
			t.Errorf("Events with an interrupted wait: got error %v, %d bytes spent and %d syncs, want an error and no bytes or syncs",
				err, p.spent-spent, len(p.syncs)-syncs)
		}
		check("afterwards", time.Minute, 1, func() error { return r.Event("command", nil) })
	})
}
