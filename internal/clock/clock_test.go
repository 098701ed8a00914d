package clock_test

import (
	"context"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/clock"
	"github.com/iapmesh/iapmesh/testkit/clocktest"
)

const day = 24 * time.Hour

// machine simulates a host whose Clock is read after each event, as a node's clock is.
type machine struct {
	*clock.Clock
	t    *testing.T
	wall *clocktest.Clock
	file string
}

func newMachine(t *testing.T) *machine {
	wall := clocktest.New()
	return &machine{clock.New(wall.Now), t, wall, filepath.Join(t.TempDir(), "clock.json")}
}

func (m *machine) run(d time.Duration)  { m.wall.Run(d); m.Read() }
func (m *machine) jump(d time.Duration) { m.wall.Jump(d); m.Read() }

// restart simulates stopping the process, and starting it again after the wall clock has moved by later.
func (m *machine) restart(later time.Duration) {
	m.t.Helper()
	ctx, stop := context.WithCancel(m.t.Context())
	stop()
	m.Run(ctx, m.file, func(err error) { m.t.Error(err) })

	m.wall.Jump(later)
	m.Clock = clock.New(m.wall.Now)
	if err := m.Load(m.file, m.wall.Now()); err != nil {
		m.t.Fatal(err)
	}
}

func TestJumpIsConfirmedOnlyAfterHoldTime(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		events     func(*machine)
		jump, left time.Duration
	}{
		"time passes":         {func(m *machine) { m.run(500 * day) }, 0, 0},
		"a small correction":  {func(m *machine) { m.jump(50 * time.Second) }, 0, 0},
		"two small ones":      {func(m *machine) { m.jump(50 * time.Second); m.jump(50 * time.Second) }, 100 * time.Second, clock.Hold},
		"forward":             {func(m *machine) { m.jump(400 * day); m.run(time.Hour) }, 400 * day, clock.Hold - time.Hour},
		"forward and back":    {func(m *machine) { m.jump(day); m.run(time.Hour); m.jump(-day) }, 0, 0},
		"forward for good":    {func(m *machine) { m.jump(day); m.run(clock.Hold) }, 0, 0},
		"forward, again":      {func(m *machine) { m.jump(day); m.run(5 * time.Hour); m.jump(-day); m.jump(day) }, day, clock.Hold},
		"half of it back":     {func(m *machine) { m.jump(2 * day); m.run(time.Hour); m.jump(-day) }, day, clock.Hold - time.Hour},
		"an error on a sleep": {func(m *machine) { m.jump(day); m.run(clock.Hold - time.Hour); m.jump(45 * day); m.run(time.Hour) }, 45 * day, clock.Hold - time.Hour},
		"disputed":            {func(m *machine) { m.jump(day); m.run(5 * time.Hour); m.Dispute(); m.run(time.Hour) }, day, clock.Hold - time.Hour},
		"back":                {func(m *machine) { m.jump(-day); m.run(time.Hour) }, -day, clock.Hold - time.Hour},
		"back and forward":    {func(m *machine) { m.jump(-400 * day); m.run(time.Hour); m.jump(400 * day) }, 0, 0},
		"back for good":       {func(m *machine) { m.jump(-day); m.run(clock.Hold) }, 0, 0},
		"a quick restart":     {func(m *machine) { m.restart(time.Second) }, 0, 0},
		"ahead at boot":       {func(m *machine) { m.restart(45 * day) }, 45 * day, clock.Hold},
		"behind at boot":      {func(m *machine) { m.restart(-45 * day) }, -45 * day, clock.Hold},
		"restart in the jump": {func(m *machine) { m.jump(day); m.run(time.Hour); m.restart(0) }, day, clock.Hold - time.Hour},
		"right at boot":       {func(m *machine) { m.jump(day); m.restart(-day) }, 0, 0},
	} {
		m := newMachine(t)
		tc.events(m)
		r := m.Read()
		if r.Jump() != tc.jump || r.Left != tc.left || !r.Confirmed.Equal(r.Now.Add(-max(tc.jump, 0))) ||
			!r.Latest.Equal(r.Now.Add(-min(tc.jump, 0))) {
			t.Errorf("%s: reading = %+v, want a jump of %s with %s left", name, r, tc.jump, tc.left)
		}
	}
}

func TestConfirmedTimeKeepsUpWithOneHourOfDailyUptime(t *testing.T) {
	t.Parallel()
	for name, night := range map[string]func(*machine, time.Duration){
		"sleeps": (*machine).jump, "is off": (*machine).restart,
	} {
		m := newMachine(t)
		for range 10 {
			night(m, 23*time.Hour)
			m.run(time.Hour)
		}
		if got, want := m.Read().Jump(), 5*23*time.Hour; got != want {
			t.Errorf("machine that %s at night: confirmed time is %s behind, want %v (the last five nights)", name, got, want)
		}
	}
}

func TestManyJumpsAreMergedWithoutEarlyConfirmation(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	for range 1000 {
		m.jump(time.Hour)
		m.run(time.Second)
	}

	m.restart(0)
	if info, err := os.Stat(m.file); err != nil || info.Size() > 16<<10 {
		t.Errorf("Stat of the clock file = %v, %v; want a file of at most 16 KiB", info, err)
	}

	m.run(clock.Hold - 2*time.Second)
	if m.Read().Jump() == 0 {
		t.Error("Jump = 0 one second before the hold time ends, want the last jump still unconfirmed")
	}

	m.run(time.Second)
	if jump := m.Read().Jump(); jump != 0 {
		t.Errorf("unconfirmed jump after the hold time = %s, want 0", jump)
	}
}

func TestMisdatedMatchesOnlyTimesReadDuringRevertedClockJump(t *testing.T) {
	t.Parallel()
	m := newMachine(t)
	right := m.Read().Now

	m.jump(-day)
	if r := m.Read(); r.Retracted() || r.Misdated(right) {
		t.Error("after a backward jump, Retracted or Misdated(correct time) = true, want both false")
	}

	m.jump(2 * day)
	wrong := m.Read().Now
	m.restart(-day)
	if r := m.Read(); !r.Retracted() || !r.Misdated(wrong) || r.Misdated(right) || r.Misdated(wrong.Add(day)) {
		t.Errorf("reading after the forward jump was undone = %+v, want it retracted, and only the time read during the jump misdated",
			r)
	}

	m.run(day)
	if m.Read().Retracted() {
		t.Error("Retracted = true after real time has caught up with the jump, want false")
	}
}

func TestLoadUsesGivenTimeIfFileIsMissingOrInvalid(t *testing.T) {
	t.Parallel()
	for _, content := range []string{"", "{", "{}"} {
		m := newMachine(t)
		if content != "" {
			os.WriteFile(m.file, []byte(content), 0o600)
		}
		err := m.Load(m.file, m.wall.Now().Add(-day))
		if (err == nil) != (content == "") || m.Read().Jump() != day {
			t.Errorf("Load with file content %q: jump = %s, error = %v; want a jump of one day, and an error only for an invalid file",
				content, m.Read().Jump(), err)
		}
	}
}

func TestElapsedCountsSleepAndIgnoresBackwardJump(t *testing.T) {
	t.Parallel()
	from := time.Now()
	for jump, want := range map[time.Duration]time.Duration{day: day + time.Second, -day: time.Second} {
		if got := clock.Elapsed(from, clocktest.Jump(from.Add(time.Second), jump)); got != want {
			t.Errorf("Elapsed across a jump of %s = %s, want %s", jump, got, want)
		}
	}
}
