package units_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/units"
)

func TestDurationsSizesAndTimes(t *testing.T) {
	t.Parallel()
	for text, hours := range map[string]time.Duration{"7d": 168, "1w": 168, "1d12h": 36, "1.5d": 36, "2h": 2,
		"7": 0, "1d-1h": 0, "99999w": 0, "d": 0} {
		if got, err := units.Duration(text); got != hours*time.Hour || (err != nil) != (hours == 0) { //nolint:durationcheck // hours is a count
			t.Errorf("duration %q: %v, %v", text, got, err)
		}
	}

	for text, want := range map[string]int64{"1GiB": 1 << 30, "100GB": 1e11, "1.5 KiB": 1536, "1_000": 1000,
		"1Gb": 0, "0.5": 0, "-1GiB": 0, "99999PiB": 0} {
		if got, err := units.Size(text); got != want || (err != nil) != (want == 0) {
			t.Errorf("size %q: %v, %v", text, got, err)
		}
	}

	want := time.Date(2026, 12, 25, 0, 0, 0, 0, time.UTC)
	for text, ok := range map[string]bool{"2026-12-25": true, "2026-12-25T00:00Z": true,
		"2026-12-25 01:00:00+0100": true, "2026-12-25T00:00": false, "25.12.2026": false} {
		if got, err := units.Time(text, nil); got.Equal(want) != ok || (err == nil) != ok {
			t.Errorf("time %q: %v, %v", text, got, err)
		}
	}
}

// An accepted value must not be negative unless it was written with a minus sign, and must parse to the
// same value from its stored form.
func FuzzUnits(f *testing.F) {
	for _, text := range []string{"1w2d3h", "15250w1d23h", "1.5GiB", "8191PiB", "2026-12-25 09:00+0100", "-1h"} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		if d, err := units.Duration(text); err == nil {
			if again, err := units.Duration(d.String()); err != nil || again != d || d < 0 && text[0] != '-' {
				t.Errorf("duration %q: %v, then %v, %v", text, d, again, err)
			}
		}
		if n, err := units.Size(text); err == nil {
			if again, err := units.Size(strconv.FormatInt(n, 10)); err != nil || again != n {
				t.Errorf("size %q: %v, then %v, %v", text, n, again, err)
			}
		}
		if at, err := units.Time(text, nil); err == nil && at.UTC().Year() >= 0 && at.UTC().Year() <= 9999 {
			if again, err := units.Time(at.UTC().Format(time.RFC3339Nano), nil); err != nil || !again.Equal(at) {
				t.Errorf("time %q: %v, then %v, %v", text, at, again, err)
			}
		}
	})
}
