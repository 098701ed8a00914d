package resource

import (
	"cmp"
	"errors"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
)

// SessionTimes configures how long users stay signed in (docs/decisions/0033). A zero value selects the
// default, except for Offline, where nil does.
type SessionTimes struct {
	Token Duration `json:"token,omitzero" yaml:"token"` // maximum lifetime of one token; default 1h
	// Recheck is how often the identity provider is consulted again. The default is 1h.
	Recheck Duration  `json:"recheck,omitzero" yaml:"recheck"`
	Max     Duration  `json:"max,omitzero" yaml:"max"` // maximum time since sign-in; default 12h
	Offline *Duration `json:"offline,omitempty" yaml:"offline"`
}

// Defaults and limits for SessionTimes.
const (
	MaxTokenLife       = time.Hour
	MaxSession         = 12 * time.Hour
	defaultOffline     = 4 * time.Hour
	minSessionDuration = time.Minute
)

func (s SessionTimes) withDefaults() SessionTimes {
	offline := Duration(defaultOffline)
	return SessionTimes{
		Token: cmp.Or(s.Token, Duration(MaxTokenLife)), Recheck: cmp.Or(s.Recheck, Duration(time.Hour)),
		Max: cmp.Or(s.Max, Duration(MaxSession)), Offline: cmp.Or(s.Offline, &offline),
	}
}

func (s SessionTimes) validate() error {
	var errs []error
	for _, t := range []struct {
		field    string
		d        Duration
		min, max time.Duration
	}{
		{"token", s.Token, minSessionDuration, MaxTokenLife},
		{"recheck", s.Recheck, minSessionDuration, MaxSession},
		{"max", s.Max, minSessionDuration, MaxSession},
	} {
		if t.d != 0 && (t.d < Duration(t.min) || t.d > Duration(t.max)) {
			errs = append(errs, diag.FieldError("session."+t.field, " %s: choose %s to %s", time.Duration(t.d),
				t.min, t.max))
		}
	}

	if o := s.Offline; o != nil && (*o < 0 || *o > Duration(MaxSession)) {
		errs = append(errs, diag.FieldError("session.offline", " %s: choose 0s to %s", time.Duration(*o),
			MaxSession))
	}
	return errors.Join(errs...)
}

// keycloakIdle is Keycloak's default "SSO Session Idle". A refresh token that goes unused for this long
// expires, unless it is for offline access.
const keycloakIdle = 30 * time.Minute

// SessionTimesOf returns the times for the users of a provider. Settings must not be nil.
func (c *Configuration) SessionTimesOf(provider string) SessionTimes {
	times := c.Settings.Session
	if p := c.Providers[provider]; p != nil && p.Product() == Keycloak && !p.AsksOffline() {
		times.Recheck = min(times.Recheck, Duration(keycloakIdle))
	}
	return times
}
