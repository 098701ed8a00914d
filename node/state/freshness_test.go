package state_test

import (
	"encoding/json"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/testkit/clocktest"
)

var noon = time.Date(2026, 11, 23, 12, 0, 0, 0, time.UTC)

// clock is a fake clock that the test sets directly.
type clock struct{ time.Time }

func (c *clock) now() time.Time { return c.Time }

func at(index uint64) revision.Revision { return revision.Revision{Epoch: 1, Index: index} }

func wantAge(t *testing.T, f *state.Freshness, what string, age time.Duration, known bool) {
	t.Helper()
	if got, ok := f.Age(); got != age || ok != known {
		t.Errorf("%s: age %v, known %v; want %v, %v", what, got, ok, age, known)
	}
}

func TestViewAgeCountsFromTimeOfFreshnessQuery(t *testing.T) {
	t.Parallel()
	source, c := newTestSource(t), &clock{noon}
	f := state.NewFreshness(source.source, c.now)

	wantAge(t, f, "nothing asked", 0, false)
	f.Answered(noon.Add(-time.Second), revision.Revision{}, 0)
	wantAge(t, f, "an answer, but no view", 0, false)
	source.send(true, state.PutMesh(mesh)) // revision 1
	wantAge(t, f, "the view came", time.Second, true)

	f.Answered(noon.Add(-2*time.Second), at(1), 0)
	wantAge(t, f, "an older answer", time.Second, true)
	f.Answered(noon, at(1), 300*time.Millisecond)
	wantAge(t, f, "the answerer's own age on top", 300*time.Millisecond, true)

	c.Time = noon.Add(5 * time.Second)
	wantAge(t, f, "time passes", 5300*time.Millisecond, true)
	f.Answered(c.Time, at(2), 0)
	wantAge(t, f, "an answer that the view has yet to reach", 5300*time.Millisecond, true)
	source.send(false, state.PutMesh(mesh))
	wantAge(t, f, "the view reached it", 0, true)

	c.Time = noon
	wantAge(t, f, "the clock went back", 0, false)
}

// Even if the view lags by more answers than Freshness remembers, its age must become known.
func TestViewAgeIsKnownEvenIfViewAlwaysLags(t *testing.T) {
	t.Parallel()
	source, c := newTestSource(t), &clock{noon}
	f := state.NewFreshness(source.source, c.now)
	source.send(true, state.PutMesh(mesh))

	for i := range uint64(200) {
		c.Time = noon.Add(time.Duration(i) * time.Second)
		f.Answered(c.Time, at(i+2), 0)
	}

	wantAge(t, f, "nothing met yet", 0, false)
	source.send(false, state.PutMesh(mesh)) // revision 2, which the answer at noon named
	wantAge(t, f, "the first answer met", 199*time.Second, true)
}

func TestViewAgeIsRestoredAfterRestart(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		downtime time.Duration // the time from saving to the restart
		view     uint64        // the index of the latest revision on disk
		age      time.Duration
		known    bool
	}{
		"at once":                    {0, 2, time.Minute, true},
		"a week off":                 {7 * 24 * time.Hour, 2, 7*24*time.Hour + time.Minute, true},
		"a newer view":               {time.Second, 3, time.Minute + time.Second, true},
		"the clock went back":        {-time.Second, 2, 0, false},
		"the disk lost the last one": {0, 1, 0, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			source, c := newTestSource(t), &clock{noon.Add(time.Minute)}
			before := state.NewFreshness(source.source, c.now)
			if before.Save() != nil {
				t.Error("Save returned data although the age is unknown, want nil")
			}

			source.send(true, state.PutMesh(mesh))
			source.send(false, state.PutMesh(mesh))
			before.Answered(noon, at(2), 0)
			saved := before.Save()

			w2, c2 := newTestSource(t), &clock{c.Add(tc.downtime)}
			after := state.NewFreshness(w2.source, c2.now)
			if err := after.Restore(saved); err != nil {
				t.Fatal(err)
			}

			wantAge(t, after, "before the view is loaded", 0, false)
			for range tc.view {
				w2.send(true, state.PutMesh(mesh))
			}
			wantAge(t, after, name, tc.age, tc.known)
		})
	}
}

func TestInvalidSavedAgeIsIgnored(t *testing.T) {
	t.Parallel()
	source := newTestSource(t)
	source.send(true, state.PutMesh(mesh))
	f := state.NewFreshness(source.source, (&clock{noon}).now)

	if err := f.Restore([]byte("{")); err == nil {
		t.Error("Restore accepted truncated JSON, want an error")
	}

	future, err := json.Marshal(map[string]any{"as_of": noon.Add(time.Hour), "now": noon, "revision": at(1)})
	if err != nil {
		t.Fatal(err)
	}
	for _, data := range [][]byte{future, []byte("{}"),
		[]byte(`{"as_of":"2026-11-23T11:59:00Z","now":"2026-11-23T11:59:00Z"}`)} {
		if err := f.Restore(data); err != nil {
			t.Error(err)
		}
		wantAge(t, f, string(data), 0, false)
	}

	if err := f.RestoreFile(filepath.Join(t.TempDir(), "none")); err != nil {
		t.Errorf("RestoreFile of a missing file: got error %v, want none", err)
	}
}

func TestViewAgeIncludesTimeWhileMachineIsSuspended(t *testing.T) {
	t.Parallel()
	source, c := newTestSource(t), clocktest.New()
	source.send(true, state.PutMesh(mesh))
	f := state.NewFreshness(source.source, c.Now)
	f.Answered(c.Now(), at(1), 0)

	c.Jump(13 * time.Hour)
	wantAge(t, f, "after the sleep", 13*time.Hour, true)

	f.Answered(c.Now().Add(time.Second), at(1), 0)
	c.Run(2 * time.Second)
	restarted := state.NewFreshness(source.source, c.Now)
	if err := restarted.Restore(f.Save()); err != nil {
		t.Fatal(err)
	}

	c.Jump(-13 * time.Hour)
	restarted.Answered(c.Now(), at(1), 0)
	wantAge(t, restarted, "an answer after the clock was set back", 0, true)
}
