// Package phrase formats counts, durations, times and truncated text consistently for the CLI, the console
// and the API.
package phrase

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/shell"
)

// Noun returns the singular or plural form of noun for n, as in "node", "nodes" or "proxies".
func Noun[N ~int | ~uint32 | ~uint64](n N, noun string) string {
	switch {
	case n == 1:
		return noun
	case noun == "proxy" || noun == "policy":
		return strings.TrimSuffix(noun, "y") + "ies"
	}
	return noun + "s"
}

// Count formats a number with a noun, as in "1 node" or "2 nodes".
func Count[N ~int | ~uint32 | ~uint64](n N, noun string) string {
	return fmt.Sprintf("%d %s", n, Noun(n, noun))
}

// Some lists at most limit names, followed by a count of the rest, as in "a, b and 3 more".
func Some(names []string, limit int) string {
	if len(names) <= limit {
		return strings.Join(names, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
}

// LargestUnit rounds a duration down to the largest unit that fits into it at least twice, or else to
// seconds.
func LargestUnit(d time.Duration) (n int, unit, symbol string) {
	switch {
	case d < 2*time.Minute:
		return int(d.Seconds()), "second", "s"
	case d < 2*time.Hour:
		return int(d.Minutes()), "minute", "min"
	case d < 48*time.Hour:
		return int(d.Hours()), "hour", "h"
	}
	return int(d.Hours() / 24), "day", "d"
}

// Short formats a duration for a table, as in "0.4 ms", "340 ms", "1.2 s" or "12 min". Below ten milliseconds
// or ten seconds, it keeps a tenth.
func Short(d time.Duration) string {
	tenths := func(unit time.Duration) string {
		return strconv.FormatFloat(float64(d.Round(unit/10))/float64(unit), 'f', -1, 64)
	}

	switch {
	case d < 10*time.Millisecond:
		return tenths(time.Millisecond) + " ms"
	case d < time.Second:
		return fmt.Sprintf("%d ms", d.Milliseconds())
	case d < 10*time.Second:
		return tenths(time.Second) + " s"
	}
	n, _, symbol := LargestUnit(d)
	return fmt.Sprintf("%d %s", n, symbol)
}

// Rounded returns a duration in its largest unit, rounded to the nearest whole number. For example, a
// duration just short of four hours is 4 hours.
func Rounded(d time.Duration) (n int, unit string) {
	sizes := map[string]time.Duration{"minute": time.Minute, "hour": time.Hour, "day": 24 * time.Hour}
	_, unit, _ = LargestUnit(d)
	n, unit, _ = LargestUnit(d.Round(sizes[unit]))
	return n, unit
}

// About formats a duration in at most two units, as in "3 hours 50 minutes". It is precise enough for a
// deadline that users plan around.
func About(d time.Duration) string {
	switch {
	case d >= 24*time.Hour:
		return Duration(d.Round(time.Hour))
	case d >= time.Minute:
		return Duration(d.Round(time.Minute))
	}
	return Duration(d)
}

// Duration formats a duration to the second, as in "1 hour 30 minutes".
func Duration(d time.Duration) string {
	var parts []string
	for _, unit := range []struct {
		name string
		size time.Duration
	}{{"day", 24 * time.Hour}, {"hour", time.Hour}, {"minute", time.Minute}, {"second", time.Second}} {
		if n := int(d / unit.size); n > 0 || unit.size == time.Second && parts == nil {
			parts = append(parts, Count(n, unit.name))
		}
		d %= unit.size
	}
	return strings.Join(parts, " ")
}

// Time formats a time as RFC 3339 in UTC.
func Time(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// Clip truncates text to limit bytes, and appends "…" if it was longer.
func Clip(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	return strings.ToValidUTF8(text[:limit], "") + "…"
}

// SetSecret returns the command that stores a secret, for use in a remedy. For a regional secret, name must
// end with keyring.RegionFlags.
func SetSecret(name string) string { return "iapmesh set secret " + name + " --file FILE" }

// Command returns an iapmesh command with its arguments quoted for a shell, since a user ID can contain any
// character.
func Command(args ...string) string { return "iapmesh " + shell.Join(args...) }
