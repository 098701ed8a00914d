package feature

import "encoding/json"

// What release 0.2 can read.
const (
	oldRouteBytes = 256 << 10
	oldRuleBytes  = 64 << 10 // of all lists of a rule, with 4 bytes more for each value
	// A condition had at most 4,096 terms: one for each address, and 7 or 8 others.
	oldAllowEmails = 4089
	oldDenyEmails  = 4088
)

// hasLongLists reports whether a resource is a route that is too large for 0.2.
func hasLongLists(kind string, spec []byte) bool {
	if kind != "Route" || len(spec) < oldDenyEmails {
		return false
	}
	if len(spec) > oldRouteBytes {
		return true
	}
	type rule struct{ Emails, Methods, Paths, IPs, Hours []string } // emails excludes other lists of users
	var route struct{ Allow, Deny []rule }
	if json.Unmarshal(spec, &route) != nil {
		return false
	}
	tooLong := func(rules []rule, emails int) bool {
		for _, r := range rules {
			size := 0
			for _, list := range [][]string{r.Emails, r.Methods, r.Paths, r.IPs, r.Hours} {
				for _, value := range list {
					size += len(value) + 4
				}
			}
			if size > oldRuleBytes || len(r.Emails) > emails {
				return true
			}
		}
		return false
	}
	return tooLong(route.Allow, oldAllowEmails) || tooLong(route.Deny, oldDenyEmails)
}
