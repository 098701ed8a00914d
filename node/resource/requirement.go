package resource

import "github.com/iapmesh/iapmesh/internal/text/lazy"

// requirement matches exactly the policies that configedit.Require writes, and captures the route name.
var requirement = lazy.MustCompile( // read-only
	`^@id\("[^"]+"\)\nforbid \(principal, action, resource == Route::"([^"]+)"\)\n` +
		`(?:when \{ context\.http\.under\.contains\("(?:[^"\\]|\\.)+"\) \}\n)?` +
		`unless \{ context\.session(?: has mfaAge && context\.session\.mfaAge <= duration|\.devices\.contains)` +
		`\("[^"]+"\) \};\n$`)

// RouteOfRequirement recognizes the policies that the console writes to require MFA or a managed device on
// one route, and which are deleted together with it. It returns the route's name, or "" for any other text.
func RouteOfRequirement(cedar string) string {
	if match := requirement.FindStringSubmatch(cedar); match != nil {
		return match[1]
	}
	return ""
}
