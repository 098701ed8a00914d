package policy

import (
	"bytes"
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/text/spelling"
)

// spellingWarning returns a warning if a passing invariant would fail with the spelling that its author
// probably intended. It requires a real counterexample, so an invariant that holds either way gets no
// warning.
func (suite *neverSuite) spellingWarning(n Never) string {
	var changes []string
	intended := n
	for _, field := range []struct {
		key    string
		value  *string
		reads  needs
		likely func(string, []string) string
	}{
		{"path", &intended.Path, needPath | needUnder, likelyPath},
		{"tool", &intended.Tool, needTool, likelyName},
		{"account", &intended.Account, needAccount, likelyName},
		{"server", &intended.Server, needHost, likelyName},
	} {
		written := *field.value
		if written == "" {
			continue
		}

		*field.value = field.likely(written, suite.valuesInRules(n.Route, field.reads))
		if *field.value != written {
			changes = append(changes, fmt.Sprintf("%s %.120q instead of %.120q", field.key, *field.value, written))
		}
	}
	if len(changes) == 0 {
		return ""
	}

	result := suite.run(intended)
	if !result.Got.Allow {
		return ""
	}

	text := fmt.Sprintf("passes only because of its spelling. With %s, it fails: %s",
		strings.Join(changes, " and "), result.Problem)
	if intended.Path == n.Path+"/" {
		text += fmt.Sprintf(". To test only the exact path, write %.120q", "="+n.Path)
	}
	return text
}

// networkWarning returns a warning if a passing invariant has an address that looks like a network, such as
// 10.1.0.0, and would fail for a part of that network that a rule lists.
func (suite *neverSuite) networkWarning(n Never) string {
	network := netip.PrefixFrom(n.IP, 8*len(bytes.TrimRight(n.IP.AsSlice(), "\x00")))
	if !network.IsValid() || network.IsSingleIP() {
		return ""
	}

	var inside []netip.Addr
	for _, value := range suite.valuesInRules(n.Route, needIP) {
		first, _, _ := strings.Cut(value, "/")
		if ip, err := netip.ParseAddr(first); err == nil && network.Contains(ip) {
			inside = append(inside, ip)
		}
	}

	for _, n.IP = range inside[:min(len(inside), maxVoidValues)] {
		if result := suite.run(n); result.Got.Allow {
			return fmt.Sprintf("ip %s is a single address, not a network. With ip %s, the test fails: %s",
				network.Addr(), n.IP, result.Problem)
		}
	}
	return ""
}

// valuesInRules returns the values that a route's rules mention for an attribute. If route is empty, it
// searches all routes.
func (suite *neverSuite) valuesInRules(route string, reads needs) (values []string) {
	seen := map[*rule]bool{}
	for name, rt := range suite.set.routes {
		if name != cmp.Or(route, name) {
			continue
		}

		switch at := suite.set.cachedSite(name); reads {
		case needAccount:
			values = append(values, at.Accounts...)
		case needPath | needUnder:
			values = append(values, at.Path)
		}
		for r := range rt.each() {
			if seen[r] {
				continue
			}

			seen[r] = true
			for _, t := range r.valueTerms(reads) {
				if reads == needHost {
					values = append(values, ServerOf(t.text()))
				} else {
					values = append(values, t.text())
				}
			}
		}
	}
	return sorted(values)
}

// likelyPath corrects each segment of a path using the known paths, and adds a missing trailing slash.
func likelyPath(written string, known []string) string {
	path, exact := strings.CutPrefix(written, "=")

	likely := ""
	for _, segment := range strings.Split(path, "/")[1:] {
		likely += "/"
		var siblings []string
		for _, other := range known {
			if rest, ok := strings.CutPrefix(strings.TrimSuffix(other, "*"), likely); ok && rest != "" {
				next, _, _ := strings.Cut(rest, "/")
				siblings = append(siblings, next)
			}
		}

		switch {
		case segment == "" || len(siblings) == 0 || slices.Contains(siblings, segment):
			likely += segment
		case pathTemplate.MatchString("/" + segment + "/"): // such as {id}, which is meant to match any segment
			likely += siblings[0]
		default:
			likely += cmp.Or(spelling.Closest(segment, siblings), segment)
		}
	}

	if exact {
		return "=" + likely
	}
	return strings.TrimSuffix(likely, "/") + "/"
}

// likelyName corrects a tool, account or server name using the known names, or adds a missing *.
func likelyName(written string, known []string) string {
	if slices.ContainsFunc(known, func(name string) bool { return fits(name, written) }) {
		return written
	}

	name := written
	if parts := strings.SplitN(name, "__", 3); len(parts) == 3 && parts[0] == "mcp" && parts[2] != "" {
		name = parts[2] // clients add the prefix mcp__SERVER__
	}

	var prefixes []string // such as delete_* for delete_ticket
	for _, other := range known {
		head, isPrefix := strings.CutSuffix(other, "*")
		if isPrefix && len(name) > len(head) && head != "" && strings.EqualFold(name[:len(head)], head) {
			return head + name[len(head):]
		}
		for i, sign := range other {
			if strings.ContainsRune("_-./", sign) {
				prefixes = append(prefixes, other[:i+1]+"*")
			}
		}
	}
	return cmp.Or(spelling.Closest(name, slices.Concat(known, prefixes)), name)
}
