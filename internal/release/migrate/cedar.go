package migrate

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

// cedarToken finds what convertCedar replaces, and the names of services. It also matches comments, strings,
// attributes and other words as a whole, so that nothing is found within them.
var cedarToken = lazy.MustCompile(strings.Join([]string{ // never written
	`Service::"([^"\\]+)"`, `Action::"any"`, `principal\.suspended\b`,
	`context\.session\.(?:mtls|directoryAge)\b`, `context\.session\s+has\s+(?:(?:country|device)\b|"\w+")`,
	`//.*`, `"(?:[^"\\]|\\.)*"`, `\.\s*\w+`, `\w+`,
}, "|"))

// convertCedar replaces the attributes and the action that are gone by the one value that they had in 0.1.
// "has" is false for them now, and unlike a constant it may be a whole condition. What reads country or
// device stays, because it had to ask "has" first. Other uses of the old schema do not compile.
func convertCedar(text string) string {
	return cedarToken.ReplaceAllStringFunc(text, func(token string) string {
		switch token {
		case `Action::"any"`:
			return `Action::"http"`
		case "principal.suspended":
			return "(principal has suspended)"
		case "context.session.mtls":
			return withSession("context.session has mtls")
		case "context.session.directoryAge": // it was never known, which counted as the longest time
			return "(if " + withSession("context.session has directoryAge") +
				` then context.session.directoryAge else duration("9223372036854775807ms"))`
		}
		if strings.HasPrefix(token, "context.session") {
			return withSession(token)
		}
		return token
	})
}

// withSession names the session itself: package policy builds it only for policies that name it, or one of
// today's attributes.
func withSession(condition string) string { return "(context has session && " + condition + ")" }

// cedarServices lists the services that a text names.
func cedarServices(text string) (names []string) {
	for _, match := range cedarToken.Compiled().FindAllStringSubmatch(text, -1) {
		if match[1] != "" {
			names = append(names, match[1])
		}
	}
	return names
}
