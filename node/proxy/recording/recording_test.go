package recording_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/gate"
	"github.com/iapmesh/iapmesh/node/proxy/recording"
)

// fakePermit stores recorded events in memory. Its zero value records session content too.
type fakePermit struct {
	ctx       context.Context
	noContent bool
	err       error
	syncs     []string // one entry per Record call, listing each event's piece number, name and size
	content   []byte
	spent     int
	wait      time.Duration // the budget delay that Spend returns
}

func (p *fakePermit) Context() context.Context { return p.ctx }
func (p *fakePermit) RecordsContent() bool     { return !p.noContent }

func (p *fakePermit) Spend(bytes int) time.Duration {
	p.spent += bytes
	return p.wait
}

func (p *fakePermit) Record(events ...gate.Event) error {
	var all []string
	for _, e := range events {
		all = append(all, strings.TrimSpace(fmt.Sprint(e.Detail["piece"], " ", e.Detail["event"], " ",
			len(e.Content), " ", e.Detail["last"])))
		p.content = append(p.content, e.Content...)
	}
	p.syncs = append(p.syncs, strings.Join(all, ", "))
	return p.err
}

func (p *fakePermit) want(t *testing.T, syncs ...string) {
	t.Helper()
	if got, want := strings.Join(p.syncs, "; "), strings.Join(syncs, "; "); got != want {
		t.Errorf("recorded events:\n%s\nwant:\n%s", got, want)
	}
}

func TestOutputIsSplitIntoNumberedPieces(t *testing.T) {
	t.Parallel()
	p := &fakePermit{ctx: t.Context()}
	r := recording.New(p)
	long := strings.Repeat("€\xff", 2500)
	out := r.Output(true)

	fmt.Fprint(out, "$ ")
	_ = r.Resize(100, 30)
	fmt.Fprint(out, long)
	r.Close()
	r.Close()

	if _, err := out.Write([]byte("late")); err == nil {
		t.Error("Write after Close succeeded, want an error")
	}
	p.want(t, "1 output 2", "2 resize 0", "3 output 8192, 4 output 1808", "5 end 0 true")
	if string(p.content) != "$ "+long {
		t.Error("the recorded content differs from the output that was written")
	}
}

func TestWithoutContentOnlyEventsAreRecorded(t *testing.T) {
	t.Parallel()
	p := &fakePermit{noContent: true}
	r := recording.New(p)

	fmt.Fprint(r.Output(true), "$ ")
	_ = r.Resize(100, 30)
	_ = recording.Values(p, recording.NamedValue{Name: "arguments", Data: []byte("{}")})
	r.Close()
	p.want(t)

	_ = recording.New(p).Event("command", nil)
	p.want(t, "1 command 0")
}

func TestNonTerminalContentIsTruncatedAt64KiB(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		p := &fakePermit{ctx: t.Context()}
		out := recording.New(p).Output(false)
		for _, size := range []int{64 << 10, 1, 1 << 20} {
			if n, err := out.Write(make([]byte, size)); n != size || err != nil {
				t.Fatalf("Write = %d, %v, want %v bytes written and no error", n, err, size)
			}
		}
		if len(p.content) != 64<<10 || len(p.syncs) != 2 || p.syncs[1] != "9 cut 0" {
			t.Errorf("recorded output events = %q, want 64 KiB of content, then a second sync with \"9 cut 0\"", p.syncs)
		}

		p = &fakePermit{ctx: t.Context()}
		_ = recording.Values(p, recording.NamedValue{Name: "arguments", Data: make([]byte, 1<<20)})
		if len(p.content) != 64<<10 || !strings.HasSuffix(p.syncs[0], "8 arguments 8192, 9 cut 0 true") {
			t.Errorf("recorded argument events = %q, want 64 KiB of content in 8 pieces, then a final cut event", p.syncs)
		}

		p = &fakePermit{ctx: t.Context()}
		_ = recording.Values(p, recording.NamedValue{Name: "arguments", Data: []byte("{}")})
		p.want(t, "1 arguments 2 true")
	})
}

func TestTerminalOutputIsRateLimited(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancelCause(t.Context())
		p := &fakePermit{ctx: ctx}
		out := recording.New(p).Output(true)
		seconds := func(times, size int) float64 {
			time.Sleep(time.Second)
			began := time.Now()
			for range times {
				_, _ = out.Write(bytes.Repeat([]byte("y"), size))
			}
			return time.Since(began).Round(time.Second / 4).Seconds()
		}

		// The first 64 KiB after a pause are not delayed. A short write counts as 1 KiB.
		if got := fmt.Sprint(seconds(1, 64<<10), seconds(1, 1<<20), seconds(1024, 1)); got != "0 3.75 3.75" {
			t.Errorf("the three bursts of output took %s seconds, want 0 3.75 3.75", got)
		}

		revoked := errors.New("revoked")
		time.AfterFunc(time.Second, func() { cancel(revoked) })
		if _, err := out.Write(make([]byte, 1<<20)); !errors.Is(err, revoked) {
			t.Errorf("Write while access is revoked: got error %v, want the revocation error", err)
		}
	})
}

func TestOutputKeepsFailingAfterRecordingFailure(t *testing.T) {
	t.Parallel()
	p := &fakePermit{err: gate.ErrNotRecorded}
	out := recording.New(p).Output(true)
	for range 2 {
		if n, err := out.Write([]byte("a")); n != 0 || !errors.Is(err, gate.ErrNotRecorded) {
			t.Errorf("Write = %d, %v, want 0 and ErrNotRecorded", n, err)
		}
		p.err = nil
	}
}
