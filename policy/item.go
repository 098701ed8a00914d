package policy

import (
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/units"
)

// Item is one line of the short form: who (exactly one of the first seven keys in an allow, at most one in a
// deny) and under which circumstances. Keys intersect; the values inside a key are alternatives.
type Item struct {
	Groups []string `json:"groups,omitempty" yaml:"groups,filled"` // <idp>/<group>
	Users  []string `json:"users,omitempty" yaml:"users,filled"`   // <idp>/<subject>
	// Compared without ASCII case.
	Emails []string `json:"emails,omitempty" yaml:"emails,filled"`
	// The e-mail's whole domain.
	Domains  []string `json:"domains,omitempty" yaml:"domains,filled"`
	Services []string `json:"services,omitempty" yaml:"services,filled"` // names
	// Anyone who proved who they are.
	Authenticated bool `json:"authenticated,omitempty" yaml:"authenticated,filled"`
	Anyone        bool `json:"anyone,omitempty" yaml:"anyone,filled"` // no sign-in

	Methods []string `json:"methods,omitempty" yaml:"methods,filled,one"` // read, write, or verbs
	// /x/ is /x and all below, =/x is exactly /x.
	Paths []string `json:"paths,omitempty" yaml:"paths,filled"`
	IPs   []string `json:"ips,omitempty" yaml:"ips,filled"` // addresses and prefixes
	// The second factor is at most this old; allow only.
	MFA   Duration `json:"mfa,omitempty" yaml:"mfa"`
	Hours []string `json:"hours,omitempty" yaml:"hours,filled,one"` // names of schedules
	Until Instant  `json:"until,omitzero" yaml:"until"`             // the item ends then

	// A final * matches a prefix. A request that has no tool, or no account, satisfies an allow with that key,
	// and does not satisfy a deny. An allow with it never applies to a route that has none: see [Operations].
	Tools    []string `json:"tools,omitempty" yaml:"tools,filled,one"`
	Accounts []string `json:"accounts,omitempty" yaml:"accounts,filled,one"`
	// Of a route with FleetHosts: the first label of the host. A final * matches a prefix.
	Servers []string `json:"servers,omitempty" yaml:"servers,filled,one"`

	// The provider has signed one of these classes of authentication; allow only.
	ACR []string `json:"acr,omitempty" yaml:"acr,filled,one"`
	// The user has signed in on a device of one of these authorities; allow only.
	Devices []string `json:"devices,omitempty" yaml:"devices,filled,one"`

	Line int `json:"-" yaml:",line"` // in its file; 0: unknown. Not content: neither encoded nor hashed
}

// Duration is a positive time span in whole milliseconds, which is as fine as Cedar's durations are: 90s,
// 1h30m or 7d.
type Duration time.Duration

// MarshalText writes it as Go does.
func (d Duration) MarshalText() ([]byte, error) { return []byte(time.Duration(d).String()), nil }

// UnmarshalText reads Go's durations, days and weeks.
func (d *Duration) UnmarshalText(b []byte) error {
	v, err := parseDuration(string(b))
	*d = Duration(v)
	return err
}

// Instant is a time, written by RFC 3339. Seconds may be left out, the zone may not. A date is the start
// of that day in UTC.
type Instant struct{ time.Time }

// UnmarshalText reads it from a file.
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
