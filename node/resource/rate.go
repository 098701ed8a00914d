package resource

import (
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// maxRate is the maximum number of requests in a Rate, regardless of its unit.
const maxRate = 1_000_000

// Rate is a number of requests per second, minute or hour, written as "10/s", "60/m" or "1000/h". The zero
// Rate means no limit.
type Rate struct {
	requests int
	unit     string
}

// Requests returns the number of requests per period, or 0 if there is no limit.
func (r Rate) Requests() int { return r.requests }

// Period returns the duration of the rate's unit, or 0 if there is no limit.
func (r Rate) Period() time.Duration {
	switch r.unit {
	case "s":
		return time.Second
	case "m":
		return time.Minute
	case "h":
		return time.Hour
	}
	return 0
}

// String formats the rate as in mesh.yaml. It returns "" if there is no limit.
func (r Rate) String() string {
	if r.requests == 0 {
		return ""
	}
	return strconv.Itoa(r.requests) + "/" + r.unit
}

// MarshalText implements encoding.TextMarshaler, using the same format as String.
func (r Rate) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// UnmarshalText parses a rate. It accepts only the canonical form, with no sign, spaces or leading zeros. All
// errors are Invalid.
func (r *Rate) UnmarshalText(b []byte) error {
	number, unit, _ := strings.Cut(string(b), "/")
	requests, err := strconv.Atoi(number)
	read := Rate{requests, unit}
	if err != nil || requests < 1 || requests > maxRate || read.Period() == 0 || read.String() != string(b) {
		return fault.New(fault.Invalid, "%.40q: expected a whole number from 1 to %d followed by /s, /m or /h, "+
			"such as 60/m. For no limit, omit the field", b, maxRate)
	}
	*r = read
	return nil
}
