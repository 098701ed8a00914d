package feature

import "encoding/json"

// The size limits of release 0.2.
const (
	oldRouteBytes = 256 << 10
	oldRuleBytes  = 64 << 10 // total for a rule's lists, plus 4 bytes per value
	// Release 0.2 limits a condition to 4,096 terms. Each email address takes one, and the rest of the rule
	// takes 7 or 8.
	oldAllowEmails = 4089
	oldDenyEmails  = 4088
)

// hasLongLists reports whether a resource is a route that exceeds the size limits of release 0.2.
func hasLongLists(kind string, spec []byte) bool {
	if kind != "Route" || len(spec) < oldDenyEmails {
		return false
	}
	if len(spec) > oldRouteBytes {
		return true
	}

	// A rule with emails cannot have other lists of users.
	type rule struct{ Emails, Methods, Paths, IPs, Hours []string }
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
