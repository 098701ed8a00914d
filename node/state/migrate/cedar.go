package migrate

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// cedarToken matches the expressions that convertCedar replaces, and service names. It also consumes whole
// comments, strings, attributes and other words, so that nothing matches inside them.
var cedarToken = lazy.MustCompile(strings.Join([]string{ // read-only
	`Service::"([^"\\]+)"`, `Action::"any"`, `principal\.suspended\b`,
	`context\.session\.(?:mtls|directoryAge)\b`, `context\.session\s+has\s+(?:(?:country|device)\b|"\w+")`,
	`//.*`, `"(?:[^"\\]|\\.)*"`, `\.\s*\w+`, `\w+`,
}, "|"))

// convertCedar replaces the removed attributes and action with the constant value that they had in release
// 0.1. It uses "has" tests, which are false for removed attributes and, unlike a literal, are allowed as an
// entire condition. Reads of country or device are left unchanged, because they had to be guarded by "has".
// Any other use of the old schema fails to compile.
func convertCedar(text string) string {
	return cedarToken.ReplaceAllStringFunc(text, func(token string) string {
		switch token {
		case `Action::"any"`:
			return `Action::"http"`
		case "principal.suspended":
			return "(principal has suspended)"
		case "context.session.mtls":
			return withSession("context.session has mtls")
		case "context.session.directoryAge": // always unknown in 0.1, and so evaluated to the maximum duration
			return "(if " + withSession("context.session has directoryAge") +
				` then context.session.directoryAge else duration("9223372036854775807ms"))`
		}
		if strings.HasPrefix(token, "context.session") {
			return withSession(token)
		}
		return token
	})
}

// withSession guards a condition with "context has session". Package policy builds the session only for
// policies that mention the session itself or one of its current attributes.
func withSession(condition string) string { return "(context has session && " + condition + ")" }

// cedarServices returns the names of the services that a Cedar policy refers to.
func cedarServices(text string) (names []string) {
	for _, match := range cedarToken.Compiled().FindAllStringSubmatch(text, -1) {
		if match[1] != "" {
			names = append(names, match[1])
		}
	}
	return names
}
