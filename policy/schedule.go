package policy

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
	_ "time/tzdata" // so that all nodes know the same time zones, regardless of their image

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Indexed by time.Weekday; read-only.
var weekdays = [...]string{"sun", "mon", "tue", "wed", "thu", "fri", "sat"}

// schedule is a compiled Schedule. It has a daily window, which starts on each of the selected days.
type schedule struct {
	name     string
	location *time.Location
	days     [7]bool
	from, to int // minutes since midnight; the end exceeds 24 hours if the window crosses midnight
}

const day = 24 * 60

// active reports whether t is within the schedule, in the schedule's time zone.
func (s *schedule) active(t time.Time) bool {
	t = t.In(s.location)
	minute, today := t.Hour()*60+t.Minute(), int(t.Weekday())
	return s.days[today] && minute >= s.from && minute < s.to ||
		s.days[(today+6)%7] && minute+day >= s.from && minute+day < s.to
}

// next returns the first time at or after now when the schedule's state equals active. It returns false if
// there is no such time.
func (s *schedule) next(now time.Time, active bool) (time.Time, bool) {
	if s.active(now) == active {
		return now, true
	}
	minute, today := s.from, now.In(s.location)
	if !active {
		minute = s.to
	}
	for d := -1; d <= 7; d++ {
		at := time.Date(today.Year(), today.Month(), today.Day()+d, 0, minute, 0, 0, s.location)
		if !at.Before(now) && s.active(at) == active {
			return at, true
		}
	}
	return time.Time{}, false
}

// changes returns the times at which the schedule starts or ends in the week after from.
func (s *schedule) changes(from time.Time) (out []time.Time) {
	for at := from; at.Sub(from) < 7*24*time.Hour; {
		next, ok := s.next(at, !s.active(at))
		if !ok {
			break
		}
		out, at = append(out, next), next
	}
	return out
}

// clockChanges returns the daylight saving transitions in the year after from, or nil unless there are
// several time zones. Schedules in different zones may overlap only in the weeks between two such
// transitions.
func clockChanges(zones []*time.Location, from time.Time) (out []time.Time) {
	seen := map[string]bool{}
	for _, zone := range zones {
		if seen[zone.String()] {
			continue
		}
		seen[zone.String()] = true

		_, at := from.In(zone).ZoneBounds()
		for !at.IsZero() && at.Sub(from) < 366*24*time.Hour {
			out = append(out, at)
			_, at = at.ZoneBounds()
		}
	}

	if len(seen) < 2 {
		return nil
	}
	return out
}

// String returns a human-readable description, such as "office (mon-fri, 09:00 to 18:00, Europe/Paris)".
func (s *schedule) String() string {
	var days []string
	for d := 1; d <= len(weekdays); d++ { // start with Monday
		first := d
		for d < len(weekdays) && s.days[d%7] && s.days[(d+1)%7] {
			d++
		}
		switch {
		case !s.days[d%7]:
		case first == d:
			days = append(days, weekdays[d%7])
		default:
			days = append(days, weekdays[first%7]+"-"+weekdays[d%7])
		}
	}

	hours := ""
	if s.from != 0 || s.to != day {
		to := s.to
		if to > day {
			to -= day
		}
		hours = fmt.Sprintf(", %02d:%02d to %02d:%02d", s.from/60, s.from%60, to/60, to%60)
	}
	return fmt.Sprintf("%s (%s%s, %s)", s.name, strings.Join(days, ", "), hours, s.location)
}

func compileSchedule(in Schedule) (*schedule, error) {
	out := &schedule{name: in.Name, to: day}
	var problems []error
	bad := func(format string, args ...any) {
		problems = append(problems, fault.New(fault.Invalid, "schedule %s: %s", in.Name,
			fmt.Sprintf(format, args...)))
	}

	if err := checkName(in.Name); err != nil {
		bad("name: %v", err)
	}

	loc, err := time.LoadLocation(in.TimeZone)
	switch {
	case in.TimeZone == "" || in.TimeZone == "Local":
		bad("time zone: is required, such as Europe/Paris or UTC")
	case err != nil:
		bad("unknown time zone %.60q", in.TimeZone)
	}
	out.location = loc

	for _, d := range in.Days {
		first, last, ranged := strings.Cut(d, "-")
		if !ranged {
			last = first
		}
		a, b := slices.Index(weekdays[:], first), slices.Index(weekdays[:], last)
		if a < 0 || b < 0 {
			bad("day %.20q: expected mon, tue, wed, thu, fri, sat, sun or a range such as mon-fri", d)
			continue
		}
		for ; a != b; a = (a + 1) % 7 {
			out.days[a] = true
		}
		out.days[b] = true
	}
	if len(in.Days) == 0 {
		out.days = [7]bool{true, true, true, true, true, true, true}
	}

	switch {
	case (in.From == "") != (in.To == ""):
		bad("from and to must be given together")
	case in.From != "":
		from, err1 := parseMinute(in.From)
		to, err2 := parseMinute(in.To)
		if err := errors.Join(err1, err2); err != nil {
			bad("%v", err)
		}
		if from == to && err1 == nil && err2 == nil {
			bad("from and to are the same: omit both for the whole day")
		}
		if to < from {
			to += day
		}
		out.from, out.to = from, to
	}
	return out, errors.Join(problems...)
}

func parseMinute(s string) (int, error) {
	if s == "24:00" {
		return day, nil
	}
	t, err := time.Parse("15:04", s)
	if err != nil {
		return 0, fault.New(fault.Invalid, "%.20q is not a time of day: write it as 09:00", s)
	}
	return t.Hour()*60 + t.Minute(), nil
}
