// Package phrase writes what the command line, the console and the API all show: counts, durations, times
// and shortened texts.
package phrase

import (
	"fmt"
	"strings"
	"time"
)

// Noun returns a noun in the form that goes with n: "node", "nodes", "proxies".
func Noun[N ~int | ~uint32 | ~uint64](n N, noun string) string {
	switch {
	case n == 1:
		return noun
	case noun == "proxy" || noun == "policy":
		return strings.TrimSuffix(noun, "y") + "ies"
	}
	return noun + "s"
}

// Count writes "1 node" and "2 nodes".
func Count[N ~int | ~uint32 | ~uint64](n N, noun string) string {
	return fmt.Sprintf("%d %s", n, Noun(n, noun))
}

// Some lists at most limit names, and counts the others: "a, b and 3 more".
func Some(names []string, limit int) string {
	if len(names) <= limit {
		return strings.Join(names, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(names[:limit], ", "), len(names)-limit)
}

// LargestUnit rounds a duration down to the largest unit of which it has two, or to seconds.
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

// Rounded writes a duration in its largest unit, rounded to the nearest: what has just begun to last four
// hours is "4 hours".
func Rounded(d time.Duration) (n int, unit string) {
	sizes := map[string]time.Duration{"minute": time.Minute, "hour": time.Hour, "day": 24 * time.Hour}
	_, unit, _ = LargestUnit(d)
	n, unit, _ = LargestUnit(d.Round(sizes[unit]))
	return n, unit
}

// About writes a duration in at most two units, for an end that somebody plans by: "3 hours 50 minutes".
func About(d time.Duration) string {
	switch {
	case d >= 24*time.Hour:
		return Duration(d.Round(time.Hour))
	case d >= time.Minute:
		return Duration(d.Round(time.Minute))
	}
	return Duration(d)
}

// Duration writes a duration exactly, to the second: "1 hour 30 minutes".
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

// Time writes a time in UTC, as RFC 3339.
func Time(t time.Time) string { return t.UTC().Format(time.RFC3339) }

// Clip cuts a text that has more than limit bytes, and marks the cut with "…".
func Clip(text string, limit int) string {
	if len(text) <= limit {
		return text
	}
	return strings.ToValidUTF8(text[:limit], "") + "…"
}

// SetSecret is the command that stores a secret, for a remedy. For the secret of a region, name ends with
// keyring.RegionFlags.
func SetSecret(name string) string { return "iapmesh set secret " + name + " --file FILE" }
