package routetext

import (
	"cmp"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// cedarCondition matches a condition written by configedit.Require, in the form in which the policy engine
// prints it.
var cedarCondition = lazy.MustCompile( // read-only
	`when \{ context\.http\.under\.contains\("([^"\\]+)"\) \}|` +
		`unless \{ context\.session has mfaAge && context\.session\.mfaAge <= duration\("([^"]+)"\) \}|` +
		`unless \{ context\.session\.devices\.contains\("([^"\\]+)"\) \}`)

// parseCondition returns the path to which a condition limits a forbid policy, or a description of the proof
// (MFA or a device) that exempts a request from the policy. Both are empty for any other condition.
func parseCondition(cedar string) (path, proof string) {
	match := cedarCondition.FindStringSubmatch(cedar)
	if match == nil || match[0] != cedar {
		return "", ""
	}

	if limit, err := time.ParseDuration(match[2]); err == nil {
		return "", "MFA in the last " + phrase.Duration(limit)
	}
	if authority := match[3]; authority != "" {
		return "", "a managed device from " + authority
	}
	return match[1], ""
}

// Requirement describes the conditions of a forbid policy, such as "/admin requires MFA in the last 15
// minutes". It returns "" unless they are exactly one proof and at most one path, because any further
// condition would exempt some requests.
func Requirement(conditions []string) string {
	var scope, required string
	for _, condition := range conditions {
		switch path, proof := parseCondition(condition); {
		case path != "" && scope == "":
			scope = path
		case proof != "" && required == "":
			required = proof
		default:
			return ""
		}
	}

	if required == "" {
		return ""
	}
	return cmp.Or(scope, "access") + " requires " + required
}

// InWords replaces the Cedar conditions of requirements in text with plain English, because someone who used
// the console's form has never seen that Cedar. Other conditions are left unchanged.
func InWords(text string) string {
	return cedarCondition.ReplaceAllStringFunc(text, func(condition string) string {
		switch path, proof := parseCondition(condition); {
		case path != "":
			return "under the path " + path
		case proof != "":
			return "without " + proof
		}
		return condition
	})
}
