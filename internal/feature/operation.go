package feature

import (
	"encoding/json"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// cedarToken matches a Cedar comment, string, word or punctuation character.
var cedarToken = lazy.MustCompile(`(?s)//[^\n]*|"(?:\\.|[^"\\])*"|\w+|\S`)

// readsOperation reports whether a resource is a Cedar policy that reads context.tool or context.account.
func readsOperation(kind string, spec []byte) bool {
	return readsAttribute(kind, spec, "tool", "account")
}

// readsACR reports whether a resource is a Cedar policy that reads context.session.acr.
func readsACR(kind string, spec []byte) bool { return readsAttribute(kind, spec, "acr") }

// readsDevices reports whether a resource is a Cedar policy that reads context.session.devices.
func readsDevices(kind string, spec []byte) bool { return readsAttribute(kind, spec, "devices") }

// endsOperand reports whether a "[" after this token starts an index expression rather than a set literal.
func endsOperand(token string) bool {
	return operandEnd.MatchString(token) && !slices.Contains([]string{"in", "if", "then", "else"}, token)
}

var operandEnd = lazy.MustCompile(`^[\w)\]}]`)

// readsAttribute reports whether a resource is a Cedar policy that reads one of the named attributes. It
// tokenizes the policy, because a pattern in Values would also match the path "/account" in a policy that
// release 0.2 stored.
func readsAttribute(kind string, spec []byte, names ...string) bool {
	var policy struct{ Cedar string }
	if kind != "Policy" || json.Unmarshal(spec, &policy) != nil {
		return false
	}

	before, atName := "", false
	for _, token := range cedarToken.FindAllString(policy.Cedar, -1) {
		if strings.HasPrefix(token, "//") {
			continue
		}
		// Treat a name with escape sequences as a match, because it could spell any attribute.
		name := strings.Trim(token, `"`)
		if atName && (slices.Contains(names, name) || strings.Contains(name, `\`)) {
			return true
		}
		atName = token == "has" || token == "." || token == "[" && endsOperand(before)
		before = token
	}
	return false
}
