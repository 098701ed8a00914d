package main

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

func parseRole(s string) (iapmeshv1.Role, error) {
	v, ok := iapmeshv1.Role_value["ROLE_"+strings.ToUpper(s)]
	if !ok || v == 0 {
		return 0, usagef("role %.40q: want control, proxy or aggregator", s)
	}
	return iapmeshv1.Role(v), nil
}

func parseRoles(in []string) ([]iapmeshv1.Role, error) {
	var out []iapmeshv1.Role
	for _, s := range in {
		r, err := parseRole(s)
		if err != nil {
			return nil, err
		}
		out = append(out, r)
	}
	return out, nil
}

func parseAdminRole(s string) (iapmeshv1.AdminRole, error) {
	v, ok := iapmeshv1.AdminRole_value["ADMIN_ROLE_"+strings.ToUpper(s)]
	if !ok || v == 0 {
		return 0, usagef("--role %.40q: must be viewer, operator or owner", s)
	}
	return iapmeshv1.AdminRole(v), nil
}

func parseCascade(s string) (iapmeshv1.Cascade, error) {
	v, ok := iapmeshv1.Cascade_value["CASCADE_"+strings.ToUpper(s)]
	if !ok || v == 0 {
		return 0, usagef("--cascade %.40q: must be keep, quarantine or kill", s)
	}
	return iapmeshv1.Cascade(v), nil
}

// lifetime is the value of a flag: a duration that may be written in days, such as 90d.
type lifetime time.Duration

func (l *lifetime) String() string { return "" } // zero means the default, which the flag's help names
func (l *lifetime) Type() string   { return "duration" }

func (l *lifetime) Set(s string) error {
	d, err := units.Duration(s)
	if err != nil || d <= 0 {
		return usagef("want a duration such as 8h or 90d")
	}
	*l = lifetime(d)
	return nil
}

// silence is a lifetime for which a node must have been silent. 90 days are too long for most keys.
type silence struct{ *lifetime }

func (s silence) Set(text string) error {
	if s.lifetime.Set(text) != nil {
		return usagef("want a duration such as 10m or 2h")
	}
	return nil
}

// durationVar is pflag's DurationVar, for durations that may also have days and weeks.
func durationVar(f *pflag.FlagSet, into *time.Duration, name string, value time.Duration, usage string) {
	*into = value
	f.Var((*durationValue)(into), name, usage)
	if value == 0 {
		f.Lookup(name).DefValue = "0" // so that the help names no default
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

// parseTime reads a moment: a time, a date, or how long before now.
func parseTime(flag, text string, now time.Time) (*timestamppb.Timestamp, error) {
	if text == "" {
		return nil, nil
	}
	if at, err := units.Time(text, time.Local); err == nil {
		return timestamppb.New(at), nil
	}
	if ago, err := units.Duration(text); err == nil && ago >= 0 {
		return timestamppb.New(now.Add(-ago)), nil
	}
	return nil, usagef("--%s %.40q: want a time such as 2026-11-24T09:00:00Z, or how long ago, such as 15m",
		flag, text)
}

// parseDigest reads a digest as a table shows it, or as JSON has it.
func parseDigest(flag, s string) ([32]byte, error) {
	for _, decode := range []func(string) ([]byte, error){hex.DecodeString, base64.StdEncoding.DecodeString} {
		if b, err := decode(s); err == nil && len(b) == 32 {
			return [32]byte(b), nil
		}
	}
	return [32]byte{}, usagef("--%s: want 64 hexadecimal digits", flag)
}
