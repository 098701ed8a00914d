package feature

import (
	"encoding/json"
	"regexp"
	"strings"
)

// cedarToken finds comments, strings, words and single signs.
var cedarToken = regexp.MustCompile(`(?s)//[^\n]*|"(?:\\.|[^"\\])*"|\w+|\S`)

// readsOperation reports whether a resource is a Cedar policy that reads context.tool or context.account.
// Both are optional, so a valid policy asks for them with "has". A pattern in Values would also find the
// path "/account" in a policy that 0.2 has stored.
func readsOperation(kind string, spec []byte) bool {
	var policy struct{ Cedar string }
	if kind != "Policy" || json.Unmarshal(spec, &policy) != nil {
		return false
	}
	before := ""
	for _, token := range cedarToken.FindAllString(policy.Cedar, -1) {
		if strings.HasPrefix(token, "//") {
			continue
		}
		// Escapes can spell any name.
		if name := strings.Trim(token, `"`); (before == "has" || before == ".") &&
			(name == "tool" || name == "account" || strings.Contains(name, `\`)) {
			return true
		}
		before = token
	}
	return false
}
