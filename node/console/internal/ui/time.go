package ui

import (
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/page"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Duration formats a duration in its largest unit, such as "3 hours".
func Duration(d time.Duration) string { return Count(phrase.Rounded(max(d, 0))) }

// ClockLayout is the layout of Clock. The browser converts all times to the reader's zone: see page.Time.
const ClockLayout = "15:04:05 UTC"

// Clock formats a time of day, such as "16:41:05 UTC".
func Clock(t time.Time) string { return page.Time(t, t.UTC().Format(ClockLayout)) }

// Day formats a date relative to now, such as "today" or "3 December".
func Day(t, now time.Time) string { return page.Time(t, dayInUTC(t, now)) }

func dayInUTC(t, now time.Time) string {
	t, now = t.UTC(), now.UTC()
	switch {
	case t.Year() != now.Year():
		return t.Format("2 January 2006")
	case t.YearDay() != now.YearDay():
		return t.Format("2 January")
	}
	return "today"
}

// Time formats a date and time, such as "today, 16:41 UTC".
func Time(t, now time.Time) string {
	return page.Time(t, dayInUTC(t, now)+t.UTC().Format(", 15:04 UTC"))
}

// ExactTime is like Time, with seconds.
func ExactTime(t, now time.Time) string {
	return page.Time(t, dayInUTC(t, now)+", "+t.UTC().Format(ClockLayout))
}

// OnTime is like Time, for use in a sentence: "today, 16:41 UTC" or "on 3 December, 09:00 UTC".
func OnTime(t, now time.Time) string {
	text := page.Plain(Time(t, now))
	if !strings.HasPrefix(text, "today") {
		text = "on " + text
	}
	return page.OnTime(t, text)
}

// NoResponse describes how long a node has been unresponsive. last is nil if the leader has never heard from
// the node.
func NoResponse(last *timestamppb.Timestamp, now time.Time) string {
	if last == nil {
		return "No response"
	}
	return "No response for " + Duration(now.Sub(last.AsTime()))
}

// Stored resources, audit records and API responses format durations in Go syntax, such as "1h0m0s". Hashes
// and other programs depend on that format, so the console changes it only for display.

// goDuration matches a duration that stands alone as a word, rather than as part of a path or a name.
var goDuration = lazy.MustCompile(`(^|[ (])((?:\d+h)?\d+m\d+(?:\.\d+)?s)([.,:;)]*(?:\s|$))`)

func replaceDurations(text string, format func(time.Duration) string) string {
	return goDuration.ReplaceAllStringFunc(text, func(found string) string {
		part := goDuration.FindStringSubmatch(found)
		d, err := time.ParseDuration(part[2])
		if err != nil {
			return found
		}
		return part[1] + format(d) + part[3]
	})
}

// DurationsInWords turns "in the last 15m0s" into "in the last 15 minutes".
func DurationsInWords(text string) string {
	return replaceDurations(text, func(d time.Duration) string {
		// A fraction of a second comes from a test case that is just past a policy's limit.
		if whole := d.Truncate(time.Second); whole != d {
			return "just over " + phrase.Duration(whole)
		}
		return phrase.Duration(d)
	})
}
