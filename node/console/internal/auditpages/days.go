package auditpages

import (
	"cmp"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// betweenDates is the value of the period selector for a custom date range.
const betweenDates = "dates"

// days is a range of whole days in one time zone.
type days struct {
	from, to time.Time // to is the end of the last day; a zero time means no bound
	words    string    // the range as a phrase for headings; empty if no date was given
}

var zoneName = lazy.MustCompile(`^[A-Z][\w/+-]{0,63}$`)

// daysOf parses a form's date range. JavaScript fills in the time zone, which otherwise defaults to UTC.
func daysOf(first, last, zone string) (d days, err error) {
	if first+last == "" {
		return d, nil
	}

	zone = cmp.Or(zone, "UTC")
	var in *time.Location
	if zoneName.MatchString(zone) && zone != "Local" {
		in, _ = time.LoadLocation(zone) // a nil location is reported below
	}
	if in == nil {
		return d, fault.New(fault.Invalid, "unknown time zone %.64q: switch to UTC at the bottom of this page "+
			"and search again", zone)
	}

	var dates [2]time.Time
	for i, text := range []string{first, last} {
		dates[i], err = time.Parse(time.DateOnly, cmp.Or(text, first, last))
		if err != nil || dates[i].Year() < 2000 {
			return d, fault.New(fault.Invalid, "%.40q is not a date in 2000 or later: use the format 2026-12-31",
				cmp.Or(text, first, last))
		}
	}
	if dates[1].Before(dates[0]) {
		return d, fault.New(fault.Invalid, "the last day is before the first day")
	}

	const layout = "2 January 2006"
	d = days{from: startOf(dates[0], in), to: startOf(dates[1].AddDate(0, 0, 1), in)}
	switch {
	case first == "":
		d.from, d.words = time.Time{}, "up to "+dates[1].Format(layout)
	case last == "":
		d.to, d.words = time.Time{}, "since "+dates[0].Format(layout)
	case first == last:
		d.words = "on " + dates[0].Format(layout)
	default:
		d.words = "from " + dates[0].Format(layout) + " to " + dates[1].Format(layout)
	}
	d.words += " (" + zone + ")"
	return d, nil
}

// startOf returns the first instant of a date in a zone, even if daylight saving skips or repeats midnight.
func startOf(date time.Time, in *time.Location) time.Time {
	t := time.Date(date.Year(), date.Month(), date.Day(), 0, 0, 0, 0, in)
	if t.Day() != date.Day() {
		_, t = t.ZoneBounds()
	}
	if earlier := t.Add(-time.Hour); earlier.Day() == t.Day() {
		return earlier
	}
	return t
}
