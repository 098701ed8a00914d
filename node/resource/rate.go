package resource

import (
	"strconv"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// maxRate bounds the number of a Rate, whatever its unit.
const maxRate = 1_000_000

// Rate is a number of requests in a second, a minute or an hour, written as "10/s", "60/m" or "1000/h". The
// zero Rate is no limit.
type Rate struct {
	requests int
	unit     string
}

// Requests is the number; 0 if there is no limit.
func (r Rate) Requests() int { return r.requests }

// Period is the time of the unit; 0 if there is no limit.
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

// String is the rate as mesh.yaml has it; empty if there is no limit.
func (r Rate) String() string {
	if r.requests == 0 {
		return ""
	}
	return strconv.Itoa(r.requests) + "/" + r.unit
}

// MarshalText writes what String returns.
func (r Rate) MarshalText() ([]byte, error) { return []byte(r.String()), nil }

// UnmarshalText reads a rate. Each has one spelling: no sign, space or leading zero. An error is Invalid.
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
