package service

import (
	"fmt"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/node/resource"
)

const claimAudience = "aud"

// scope is the set of hosts on which a token is valid.
type scope struct {
	hosts []string // the mesh's hosts that appear in the token's audiences
	// fixed is set if the token names none of the mesh's hosts, but has the fixed audience that its Service
	// requires. Only policies then determine where it is accepted.
	fixed bool
}

func (s scope) empty() bool { return !s.fixed && len(s.hosts) == 0 }

// covers reports whether s includes every host on which a token was valid under the earlier scope.
func (s scope) covers(earlier scope) bool {
	return s.fixed || !earlier.fixed &&
		!slices.ContainsFunc(earlier.hosts, func(host string) bool { return !slices.Contains(s.hosts, host) })
}

// scopeOf returns the scope of a token with the given audiences that matches the given rules. The audience
// for a host is https://HOST. Any other URL on the host is accepted only if a rule requires it, because the
// application may use such tokens itself.
func (r *rules) scopeOf(audiences []string, matching []*rule) (s scope) {
	namesHost := false
	for _, a := range audiences {
		host := hostOf(a)
		if host == "" || !r.config.HasRoute(host, func(*resource.Route) bool { return true }) {
			s.fixed = s.fixed ||
				asksFor(matching, func(c condition) bool { return slices.Contains(c.values, a) })
			continue
		}
		namesHost = true
		if strings.TrimSuffix(a, "/") == "https://"+host ||
			asksFor(matching, func(c condition) bool { return c.fits(a) }) {
			s.hosts = append(s.hosts, host)
		}
	}
	s.fixed = s.fixed && !namesHost
	return s
}

// asksFor reports whether any of the rules has an audience condition for which fits returns true.
func asksFor(rules []*rule, fits func(condition) bool) bool {
	return slices.ContainsFunc(rules, func(r *rule) bool {
		return slices.ContainsFunc(r.conditions,
			func(c condition) bool { return c.claim == claimAudience && fits(c) })
	})
}

// hostOf returns the host of an https URL, or "" for any other audience.
func hostOf(audience string) string {
	u, err := url.Parse(audience)
	if err != nil || u.Scheme != "https" {
		return ""
	}
	return strings.TrimSuffix(strings.ToLower(u.Hostname()), ".")
}

// checkClaims returns warnings for an administrator about claim conditions in a token rule that will not work
// as they appear to.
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
