// Package requirement recognizes the Cedar policies that the console writes to require MFA or a managed
// device on one route. The console and the CLI delete such a policy together with its route.
package requirement

import "github.com/iapmesh/iapmesh/internal/text/lazy"

// generated matches exactly the policies that configedit.Require writes, and captures the route name.
var generated = lazy.MustCompile( // read-only
	`^@id\("[^"]+"\)\nforbid \(principal, action, resource == Route::"([^"]+)"\)\n` +
		`(?:when \{ context\.http\.under\.contains\("(?:[^"\\]|\\.)+"\) \}\n)?` +
		`unless \{ context\.session(?: has mfaAge && context\.session\.mfaAge <= duration|\.devices\.contains)` +
		`\("[^"]+"\) \};\n$`)

// Route returns the name of the route that a requirement applies to, or "" for any other Cedar text.
func Route(cedar string) string {
	if match := generated.FindStringSubmatch(cedar); match != nil {
		return match[1]
	}
	return ""
}
