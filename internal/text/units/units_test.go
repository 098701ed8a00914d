package units_test

import (
	"strconv"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/units"
)

func TestParseDurationsSizesAndTimes(t *testing.T) {
	t.Parallel()
	for text, hours := range map[string]time.Duration{"7d": 168, "1w": 168, "1d12h": 36, "1.5d": 36, "2h": 2,
		"7": 0, "1d-1h": 0, "99999w": 0, "d": 0} {
		if got, err := units.Duration(text); got != hours*time.Hour || (err != nil) != (hours == 0) { //nolint:durationcheck // hours is a count
			t.Errorf("Duration(%q) = %v, %v; want %d hours (0 means an error)", text, got, err, hours)
		}
	}

	for text, want := range map[string]int64{"1GiB": 1 << 30, "100GB": 1e11, "1.5 KiB": 1536, "1_000": 1000,
		"1Gb": 0, "0.5": 0, "-1GiB": 0, "99999PiB": 0} {
		if got, err := units.Size(text); got != want || (err != nil) != (want == 0) {
			t.Errorf("Size(%q) = %v, %v; want %v (0 means an error)", text, got, err, want)
		}
	}

	want := time.Date(2026, 12, 25, 0, 0, 0, 0, time.UTC)
	for text, ok := range map[string]bool{"2026-12-25": true, "2026-12-25T00:00Z": true,
		"2026-12-25 01:00:00+0100": true, "2026-12-25T00:00": false, "25.12.2026": false} {
		if got, err := units.Time(text, nil); got.Equal(want) != ok || (err == nil) != ok {
			t.Errorf("Time(%q) = %v, %v; want accepted = %v, and if so 2026-12-25T00:00Z", text, got, err, ok)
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
				t.Errorf("Duration(%q) = %v, and after a round trip %v, %v; want the same value, negative only with a minus sign",
					text, d, again, err)
			}
		}
		if n, err := units.Size(text); err == nil {
			if again, err := units.Size(strconv.FormatInt(n, 10)); err != nil || again != n {
				t.Errorf("Size(%q) = %v, and after a round trip %v, %v; want the same value", text, n, again, err)
			}
		}
		if at, err := units.Time(text, nil); err == nil && at.UTC().Year() >= 0 && at.UTC().Year() <= 9999 {
			if again, err := units.Time(at.UTC().Format(time.RFC3339Nano), nil); err != nil || !again.Equal(at) {
				t.Errorf("Time(%q) = %v, and after a round trip %v, %v; want the same value", text, at, again, err)
			}
		}
	})
}
