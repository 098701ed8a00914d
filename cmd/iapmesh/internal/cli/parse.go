package cli

import (
	"encoding/base64"
	"encoding/hex"
	"strings"
	"time"

	"github.com/spf13/pflag"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/internal/text/units"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// ParseRole parses the role of a node.
func ParseRole(s string) (iapmeshv1.Role, error) {
	v, ok := iapmeshv1.Role_value["ROLE_"+strings.ToUpper(s)]
	if !ok || v == 0 {
		return 0, Usagef("role %.40q: expected control, proxy or aggregator", s)
	}
	return iapmeshv1.Role(v), nil
}

// ParseRoles parses a list of node roles.
func ParseRoles(in []string) ([]iapmeshv1.Role, error) {
	var out []iapmeshv1.Role
	for _, s := range in {
		r, err := ParseRole(s)
		if err != nil {
			return nil, err
		}
		out = append(out, r)
	}
	return out, nil
}

// ParseAdminRole parses the role of an administrator.
func ParseAdminRole(s string) (iapmeshv1.AdminRole, error) {
	v, ok := iapmeshv1.AdminRole_value["ADMIN_ROLE_"+strings.ToUpper(s)]
	if iapmeshv1.AdminRole(v) == iapmeshv1.AdminRole_ADMIN_ROLE_EDITOR {
		return 0, Usagef("--role %.40q: must be viewer, operator or owner. Editors are named in a Zone, and sign "+
			"in with \"iapmesh admin login\"", s)
	}
	if !ok || v == 0 {
		return 0, Usagef("--role %.40q: must be viewer, operator or owner", s)
	}
	return iapmeshv1.AdminRole(v), nil
}

// ParseCascade parses the value of --cascade.
func ParseCascade(s string) (iapmeshv1.Cascade, error) {
	v, ok := iapmeshv1.Cascade_value["CASCADE_"+strings.ToUpper(s)]
	if !ok || v == 0 {
		return 0, Usagef("--cascade %.40q: must be keep, quarantine or kill", s)
	}
	return iapmeshv1.Cascade(v), nil
}

// Lifetime is a flag value for a duration that may be given in days, such as 90d.
type Lifetime time.Duration

func (l *Lifetime) String() string { return "" } // zero means the default, which the flag's help states

// Type implements pflag.Value.
func (l *Lifetime) Type() string { return "duration" }

// Set implements pflag.Value.
func (l *Lifetime) Set(s string) error {
	d, err := units.Duration(s)
	if err != nil || d <= 0 {
		return Usagef("expected a duration such as 8h or 90d")
	}
	*l = Lifetime(d)
	return nil
}

// Silence is a Lifetime for flags that set how long a node must have been offline. Its error message suggests
// shorter durations.
type Silence struct{ *Lifetime }

// Set implements pflag.Value.
func (s Silence) Set(text string) error {
	if s.Lifetime.Set(text) != nil {
		return Usagef("expected a duration such as 10m or 2h")
	}
	return nil
}

// DurationVar is like pflag's DurationVar, but also accepts days and weeks.
func DurationVar(f *pflag.FlagSet, into *time.Duration, name string, value time.Duration, usage string) {
	*into = value
	f.Var((*durationValue)(into), name, usage)
	if value == 0 {
		f.Lookup(name).DefValue = "0" // keeps the help from showing a default
	}
}

type durationValue time.Duration

func (d *durationValue) String() string { return time.Duration(*d).String() }
func (d *durationValue) Type() string   { return "duration" }

func (d *durationValue) Set(s string) error {
	v, err := units.Duration(s)
	*d = durationValue(v)
	return err
}

// ParseTime parses a flag's value as a timestamp, a date, or a duration before now. It returns nil if text is
// empty.
func ParseTime(flag, text string, now time.Time) (*timestamppb.Timestamp, error) {
	if text == "" {
		return nil, nil
	}
	if at, err := units.Time(text, time.Local); err == nil {
		return timestamppb.New(at), nil
	}
	if ago, err := units.Duration(text); err == nil && ago >= 0 {
		return timestamppb.New(now.Add(-ago)), nil
	}
	return nil, Usagef("--%s %.40q: expected a time such as 2026-11-24T09:00:00Z, or a relative "+
		"time such as 15m",
		flag, text)
}

// ParseDigest parses a 32-byte digest in hex (as in tables) or base64 (as in JSON).
func ParseDigest(flag, s string) ([32]byte, error) {
	for _, decode := range []func(string) ([]byte, error){hex.DecodeString, base64.StdEncoding.DecodeString} {
		if b, err := decode(s); err == nil && len(b) == 32 {
			return [32]byte(b), nil
		}
	}
	return [32]byte{}, Usagef("--%s: expected 64 hexadecimal digits", flag)
}
