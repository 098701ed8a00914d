package legacy

import (
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// checkPatterns recognize the checks that programs act on, in the form "AREA\nOBJECT\nCAUSE". The first match
// wins. Each named group is a list of objects of that kind.
var checkPatterns = []checkPattern{
	newCheckPattern(diag.CheckLocalUserPort, `nodes\nport for users of node (?P<node>.*)\n.* from its own machine`),
	newCheckPattern(diag.CheckUserPort, `nodes\nport for users of node (?P<node>.*)`),
	newCheckPattern(diag.CheckGossipPort, `nodes\ngossip port of node (?P<node>.*)`),
	newCheckPattern(diag.CheckDNS, `dns\nhost (?P<host>.*)`),
	newCheckPattern(diag.CheckHostReachable, `dns\nway to (?P<host>.*)`),
	newCheckPattern(diag.CheckRouteServed, `upstreams\nroute (?P<route>.*)`),
	newCheckPattern(diag.CheckUnclassified, `upstreams\nupstream (?P<upstream>\S+?)/? of route (?P<route>.*)`),
	newCheckPattern(diag.CheckUnclassified, `certificates\nhost .*\n.*?(?:the|no) certificate (?:for|covers) `+
		`(?P<host>[\w*-]+(?:\.[\w-]+)+(?:, [\w*.-]*\w)*(?: and \d+ more)?)`),
	newCheckPattern(diag.CheckUnclassified, `certificates\nhost (?P<host>.*)`),
	newCheckPattern(diag.CheckProfile, `profiles\nprofile of (?P<admin>.*)`),
}

type checkPattern struct {
	code string
	*lazy.Regexp
}

func newCheckPattern(code, pattern string) checkPattern {
	return checkPattern{code, lazy.MustCompile("^" + pattern)}
}

// Check fills in the code and objects of a check that has no code. The check's text identifies a node only by
// name, so Check returns that name for callers that can look up the ID.
func Check(c *iapmeshv1.Check) (nodeName string) {
	if c.Code != "" {
		return ""
	}

	c.Code, c.Incomplete = diag.CheckUnclassified, true
	for _, p := range checkPatterns {
		match := p.FindStringSubmatch(c.Area + "\n" + c.Object + "\n" + c.Cause)
		if match == nil {
			continue
		}

		c.Code = p.code
		for i, kind := range p.Compiled().SubexpNames()[1:] {
			names, _, shortened := strings.Cut(match[i+1], " and ")
			if diag.Kind(kind) == diag.Node {
				return names
			}
			c.Objects = append(c.Objects, diag.Kind(kind).Refs(strings.Split(names, ", ")...)...)
			c.Incomplete = shortened
		}
		break
	}
	return ""
}

// SameCause reports whether a warning quotes the cause of an unclassified check.
func SameCause(c *iapmeshv1.Check, w *iapmeshv1.Warning) bool {
	cause := strings.TrimSuffix(c.Cause, "…") // checks are truncated at a shorter length than warnings
	if c.Object == w.Subject || c.Object == "Route/"+w.Subject {
		cause = strings.TrimPrefix(cause, c.Object+": ")
	}
	return c.Code == diag.CheckUnclassified && strings.Contains(w.Text, cause)
}
