package drain_test

import (
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/iapmesh/iapmesh/node/proxy/drain"
)

// span is when a session begins and ends, counted from the signal.
type span struct{ from, to time.Duration }

// forwarder carries sessions, and an idle connection that its owner replaces a second after each Retire.
type forwarder struct {
	start, retired time.Time
	sessions       []span
}

func (f *forwarder) Retire() { f.retired = time.Now() }

func (f *forwarder) Retiring() (open int) {
	for _, s := range f.sessions {
		if s.from <= f.retired.Sub(f.start) && time.Since(f.start) < s.to {
			open++
		}
	}
	if time.Since(f.retired) < time.Second {
		open++
	}
	return open
}

func TestAwaitReturnsWhenLastSessionEnds(t *testing.T) {
	t.Parallel()
	const delay, s, m = 10 * time.Second, time.Second, time.Minute
	for name, tc := range map[string]struct {
		timeout, own time.Duration
		forwarded    []span
		want         time.Duration
	}{
		"no timeout":                   {0, time.Hour, []span{{0, time.Hour}}, delay},
		"no session":                   {time.Hour, 0, nil, delay + s},
		"a session ends":               {time.Hour, m, nil, m + s},
		"a session outlasts the drain": {m, time.Hour, nil, delay + m},
		"a forwarded session":          {time.Hour, 0, []span{{0, m}}, m + s},
		"one that begins later":        {time.Hour, 0, []span{{0, m}, {30 * s, 5 * m}}, 5*m + s},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				own := func() int {
					if time.Since(start) < tc.own {
						return 1
					}
					return 0
				}

				drain.NewSessions(own, &forwarder{start: start, sessions: tc.forwarded}).Await(t.Context(), delay, tc.timeout)

				if took := time.Since(start); took != tc.want {
					t.Errorf("Await took %s, want %s", took, tc.want)
				}
			})
		})
	}
}

func TestWarnCountsDownToDeadline(t *testing.T) {
	t.Parallel()
	for timeout, want := range map[time.Duration][]time.Duration{
		0:                nil,
		90 * time.Second: {90 * time.Second},
		3 * time.Minute:  {3 * time.Minute, time.Minute},
		time.Hour:        {time.Hour, 5 * time.Minute, time.Minute},
	} {
		synctest.Test(t, func(t *testing.T) {
			sessions := drain.NewSessions(func() int { return 1 })
			sessions.Warn(func(time.Duration) { t.Error("a session that has ended was warned") })()
			var got []time.Duration
			stop := sessions.Warn(func(left time.Duration) { got = append(got, left) })

			sessions.Await(t.Context(), 0, timeout)
			stop()

			if !slices.Equal(got, want) {
				t.Errorf("warnings with a timeout of %s = %v, want %v", timeout, got, want)
			}
		})
	}
}
