package service

import (
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

const claimAudience = "aud"

// scope is where a token counts.
type scope struct {
	hosts []string // of the mesh, which its audiences name
	// It names no host of the mesh, but the fixed audience that its Service asks for. Policies alone then say
	// where it counts.
	fixed bool
}

func (s scope) empty() bool { return !s.fixed && len(s.hosts) == 0 }

// covers reports whether a token counts wherever it did by an earlier scope.
func (s scope) covers(earlier scope) bool {
	return s.fixed || !earlier.fixed &&
		!slices.ContainsFunc(earlier.hosts, func(host string) bool { return !slices.Contains(s.hosts, host) })
}

// scopeOf returns where a token with these audiences counts, if it fits these rules. The audience of a host
// is https://HOST. Any other address of the host counts only if a rule asks for it, because the application
// may have such tokens of its own.
func (r *rules) scopeOf(audiences []string, fitting []*rule) (s scope) {
	namesHost := false
	for _, a := range audiences {
		host := hostOf(a)
		if host == "" || !r.config.HasRoute(host, func(*resource.Route) bool { return true }) {
			s.fixed = s.fixed ||
				asksFor(fitting, func(c condition) bool { return slices.Contains(c.values, a) })
			continue
		}
		namesHost = true
		if strings.TrimSuffix(a, "/") == "https://"+host ||
			asksFor(fitting, func(c condition) bool { return c.fits(a) }) {
			s.hosts = append(s.hosts, host)
		}
	}
	s.fixed = s.fixed && !namesHost
	return s
}

// asksFor reports whether one of the rules has a condition on the audience that fits.
func asksFor(rules []*rule, fits func(condition) bool) bool {
	return slices.ContainsFunc(rules, func(r *rule) bool {
		return slices.ContainsFunc(r.conditions,
			func(c condition) bool { return c.claim == claimAudience && fits(c) })
	})
}

// hostOf returns the host of an https URL; empty for any other audience.
func hostOf(audience string) string {
	u, err := url.Parse(audience)
	if err != nil || u.Scheme != "https" {
		return ""
	}
	return strings.TrimSuffix(strings.ToLower(u.Hostname()), ".")
}

// checkClaims returns the conditions of a token that will not do what they seem to, as sentences for an
// administrator.
func checkClaims(t *resource.PlatformToken) (warnings []string) {
	audiences := t.Claims[claimAudience]
	for _, a := range audiences {
		if strings.HasSuffix(a, "*") && !strings.HasPrefix(a, "https://") {
			warnings = append(warnings, fmt.Sprintf("claims.aud %.80q: a token whose audience matches only this "+
				"pattern is refused: specify the full audience, without *", a))
		}
	}
	if len(audiences) > 0 && len(t.Claims) == 1 {
		warnings = append(warnings, "claims: any program or user that can get a token for this audience can act "+
			"as this service: restrict whose tokens are accepted, for example with sub")
	}
	if c := (condition{"iss", t.Claims["iss"]}); len(c.values) > 0 &&
		!c.fits(strings.TrimSuffix(t.Issuer, "/")) && !c.fits(strings.TrimSuffix(t.Issuer, "/")+"/") {
		warnings = append(warnings, "claims.iss: no token can match, because the value differs from the issuer: "+
			"remove this claim")
	}
	return warnings
}
