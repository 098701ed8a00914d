// Package units parses the durations, times and sizes that users write in flags and files. It does not format
// them, because stored values keep the formats of Go's time package, which every release can read.
package units

import (
	"math"
	"math/big"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

const maxText = 100 // bytes; no sensible value is longer

var (
	longUnit = lazy.MustCompile(`^([0-9]+(?:\.[0-9]+)?)([wd])`)
	size     = lazy.MustCompile(`^([0-9]+(?:_[0-9]+)*(?:\.[0-9]+)?) ?(?:([kKMGTP])(i?)B|([KMGTP])i|B)?$`)
)

// Duration is like [time.ParseDuration], but also accepts leading weeks and days, as in 7d, 1w or 1d12h. A
// day is 24 hours. Errors have kind Invalid.
func Duration(text string) (time.Duration, error) {
	if d, err := time.ParseDuration(text); err == nil {
		return d, nil
	}

	bad := fault.New(fault.Invalid, "%.40q is not a duration: write it as 90s, 1h30m or 7d", text)
	if len(text) > maxText || !longUnit.MatchString(text) {
		return 0, bad
	}

	var sum time.Duration
	for rest := text; rest != ""; {
		part, times := rest, time.Duration(1)
		rest = ""
		if m := longUnit.FindStringSubmatch(part); m != nil {
			part, rest, times = m[1]+"h", part[len(m[0]):], 24
			if m[2] == "w" {
				times *= 7
			}
		}
		d, err := time.ParseDuration(part)
		if err != nil || part[0] == '-' || part[0] == '+' || d > (math.MaxInt64-sum)/times {
			return 0, bad
		}
		sum += d * times //nolint:durationcheck // times is a count: the hours of a day or a week
	}
	return sum, nil
}

// Time parses an RFC 3339 time. It also accepts a space instead of the T, omitted seconds, an offset such as
// +0100, and a plain date, which means the start of that day. Text without a zone is interpreted in local. If
// local is nil, a date is in UTC, and a time of day must have a zone. Errors have kind Invalid.
func Time(text string, local *time.Location) (time.Time, error) {
	zones := []string{"Z07:00", "Z0700", ""}
	if local == nil {
		zones, local = zones[:2], time.UTC
	}
	layouts := []string{time.DateOnly}
	for _, zone := range zones {
		layouts = append(layouts, "2006-01-02T15:04:05"+zone, "2006-01-02T15:04"+zone)
	}
	for _, layout := range layouts {
		if t, err := time.ParseInLocation(layout, strings.Replace(text, " ", "T", 1), local); err == nil {
			return t, nil
		}
	}
	return time.Time{}, fault.New(fault.Invalid,
		"%.40q is not a time: write it as 2026-12-31T00:00Z or 2026-12-31", text)
}

// Size parses a whole number of bytes, such as 4096, 100GB (powers of 1000), or 1.5GiB or 1Gi (powers of
// 1024). Errors have kind Invalid.
func Size(text string) (int64, error) {
	bad := fault.New(fault.Invalid, "%.40q is not a size: write it as 1GiB, 500MB or a whole number of bytes",
		text)
	if len(text) > maxText {
		return 0, bad
	}

	m := size.FindStringSubmatch(text)
	if m == nil {
		return 0, bad
	}
	n, ok := new(big.Rat).SetString(strings.ReplaceAll(m[1], "_", ""))
	if !ok {
		return 0, bad
	}

	step := big.NewRat(1000, 1)
	if m[3] != "" || m[4] != "" {
		step = big.NewRat(1024, 1)
	}
	if prefix := strings.ToUpper(m[2] + m[4]); prefix != "" {
		for range strings.Index("KMGTP", prefix) + 1 {
			n.Mul(n, step)
		}
	}
	if !n.IsInt() || !n.Num().IsInt64() {
		return 0, bad
	}
	return n.Num().Int64(), nil
}
