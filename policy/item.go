package policy

import (
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/units"
)

// Item is one short-form rule. It specifies who the rule applies to, and under which conditions. An allow
// item must set exactly one of the first seven keys, and a deny item at most one. All keys must match, and
// each key matches if any of its values does.
type Item struct {
	Groups []string `json:"groups,omitempty" yaml:"groups,filled"` // <idp>/<group>
	Users  []string `json:"users,omitempty" yaml:"users,filled"`   // <idp>/<subject>
	// Emails are compared ignoring ASCII case.
	Emails []string `json:"emails,omitempty" yaml:"emails,filled"`
	// Domains are compared with the entire domain of the user's email address.
	Domains  []string `json:"domains,omitempty" yaml:"domains,filled"`
	Services []string `json:"services,omitempty" yaml:"services,filled"` // service names
	// Authenticated matches any authenticated user or service.
	Authenticated bool `json:"authenticated,omitempty" yaml:"authenticated,filled"`
	Anyone        bool `json:"anyone,omitempty" yaml:"anyone,filled"` // no sign-in required

	Methods []string `json:"methods,omitempty" yaml:"methods,filled,one"` // read, write, or verbs
	// Paths lists paths. /x/ matches /x and everything below it, and =/x matches exactly /x.
	Paths []string `json:"paths,omitempty" yaml:"paths,filled"`
	IPs   []string `json:"ips,omitempty" yaml:"ips,filled"` // addresses and prefixes
	// MFA is the maximum age of the user's multi-factor authentication. It is valid only in allow items.
	MFA   Duration `json:"mfa,omitempty" yaml:"mfa"`
	Hours []string `json:"hours,omitempty" yaml:"hours,filled,one"` // names of schedules
	Until Instant  `json:"until,omitzero" yaml:"until"`             // when the item expires

	// Tools and Accounts restrict the item to the listed tool or account names. A trailing * matches a
	// prefix. If a request names no tool, the Tools condition is true in an allow item and false in a deny
	// item. An allow item that sets Tools never applies to a route whose protocol has no tools. The same
	// rules apply to Accounts. See [Operations].
	Tools    []string `json:"tools,omitempty" yaml:"tools,filled,one"`
	Accounts []string `json:"accounts,omitempty" yaml:"accounts,filled,one"`
	// Servers matches the first label of the host, on a route with FleetHosts. A trailing * matches a prefix.
	Servers []string `json:"servers,omitempty" yaml:"servers,filled,one"`

	// ACR requires that the identity provider asserted one of these authentication classes. It is valid only in
	// allow items.
	ACR []string `json:"acr,omitempty" yaml:"acr,filled,one"`
	// Devices requires that the user signed in on a device from one of these authorities. It is valid only in
	// allow items.
	Devices []string `json:"devices,omitempty" yaml:"devices,filled,one"`

	// Line is the item's line in its file, or 0 if unknown. It is neither encoded nor hashed.
	Line int `json:"-" yaml:",line"`
}

// Duration is a positive duration, such as 90s, 1h30m or 7d. It must be a whole number of milliseconds, which
// is the resolution of Cedar's durations.
type Duration time.Duration

// MarshalText formats d like time.Duration.String.
func (d Duration) MarshalText() ([]byte, error) { return []byte(time.Duration(d).String()), nil }

// UnmarshalText parses a Go duration, and also accepts days and weeks.
func (d *Duration) UnmarshalText(b []byte) error {
	v, err := parseDuration(string(b))
	*d = Duration(v)
	return err
}

// Instant is a time in RFC 3339 format. The seconds are optional, but the time zone is required. A date
// without a time means the start of that day in UTC.
type Instant struct{ time.Time }

// UnmarshalText implements encoding.TextUnmarshaler.
func (i *Instant) UnmarshalText(b []byte) (err error) {
	i.Time, err = parseInstant(string(b))
	return err
}

func parseDuration(s string) (time.Duration, error) {
	d, err := units.Duration(s)
	switch {
	case err != nil:
		return 0, err
	case d <= 0 || d%time.Millisecond != 0:
		return 0, fault.New(fault.Invalid, "duration %.40q: must be positive, in whole milliseconds", s)
	}
	return d, nil
}

func parseInstant(s string) (time.Time, error) {
	t, err := units.Time(s, nil)
	if y := t.Year(); err == nil && (y < 1970 || y > 9999) {
		return time.Time{}, fault.New(fault.Invalid, "%.40q is not a time from 1970 to 9999", s)
	}
	return t.UTC(), err
}
