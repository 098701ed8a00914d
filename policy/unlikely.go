package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/cedar-policy/cedar-go/types"

	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// The mesh cannot know an application's tools and pages, or what an identity provider sends. Any such name
// could match some request, so mistakes can be detected only from the form of the name.

// unlikely explains why a value is probably a mistake, or returns "" if it looks fine. once is the value for
// Slip.Once.
func (c *ruleCheck) unlikely(t *term) (why string, once bool) {
	if t.attribute == "" {
		return "", false
	}

	text := t.text()
	if t.patterns == nil && strings.Contains(text, "*") && t.reads&(needTool|needPath|needUnder|needAMR) != 0 {
		return "* is a wildcard only after like", false
	}

	switch t.reads {
	case needTool:
		return c.unlikelyTool(text)
	case needPath, needUnder:
		return c.unlikelyPath(t)
	case needMethod:
		return unlikelyMethod(t), false
	case needAMR:
		return unlikelyAMR(text), false
	case needIP:
		ip, _ := t.literals[0].(types.IPAddr)
		addr := ip.Addr().String()
		if ip.Prefix().IsSingleIP() && (strings.HasSuffix(addr, ".0.0") || strings.HasSuffix(addr, "::")) {
			return "without a prefix length such as /16, it is a single address, not a network", false
		}
	}
	return "", false
}

var (
	// toollessMethods lists the MCP methods whose names never appear as a request's tool, and toolMethods lists
	// the methods that are treated as tools. Both are read-only.
	toollessMethods = [...]string{"initialize", "ping", "server/discover", "subscriptions/listen", "tools/call",
		"tools/list"}
	toolMethods = [...]string{"completion/complete", "logging/setLevel", "prompts/get", "prompts/list",
		"resources/list", "resources/read", "resources/subscribe", "resources/templates/list",
		"resources/unsubscribe", "tasks/cancel", "tasks/get", "tasks/list", "tasks/result"}

	// toolExpression matches syntax that occurs only in a regular expression or a list. A plain dot does not
	// match, because tool names such as admin.users.list contain dots.
	toolExpression = lazy.MustCompile(`(^|[^\pL\pN])\.\*|\.\+|\$$|[\\^|,?()\[\]{}]`)
	// pathTemplate matches router parameters, regular expressions and lists in a path.
	pathTemplate = lazy.MustCompile(`[{}<>\[\]^|]|/:\pL|/\$\pL+/|/\.\+|\$/?$|[, ]/`)
	// pathDotStar finds the .* of a regular expression in a pattern: /admin/.* and /admin.*, but not the usual
	// patterns for dot files and extensions, such as /.*, */.*, /.env.* and /*.*.
	pathDotStar = lazy.MustCompile(`[^*]/\.\*|/[^/.*]+\.\*`)
)

// notAToolName explains why text is unlikely to be a tool name or prefix on any server. It returns "" if text
// is plausible.
func notAToolName(text string) string {
	switch {
	case slices.Contains(toollessMethods[:], text) || strings.HasPrefix(text, "tools/") ||
		strings.HasPrefix(text, "notifications/"):
		return "it is an MCP method, but rules match tool names: for all tools, write \"*\""
	case toolExpression.MatchString(text):
		why := "a name cannot be a regular expression or a list"
		head, ok := strings.CutSuffix(strings.Trim(text, "^$"), ".*")
		if ok && !toolExpression.MatchString(head) {
			why += fmt.Sprintf(": did you mean %.120q?", head+"*")
		}
		return why
	}
	return ""
}

func (c *ruleCheck) unlikelyTool(text string) (why string, once bool) {
	if why := notAToolName(text); why != "" {
		return why, false
	}

	head, isPrefix := strings.CutSuffix(text, "*")
	if c.allowed == nil {
		c.allowed, c.denied = toolsOf(c.permits()), toolsOf([]*rule{c.rule})
	}

	fits := func(name string) bool { return name == head || isPrefix && strings.HasPrefix(name, head) }
	isDenied := func(name string) bool { return slices.Contains(c.denied[foldTool(text)], name) }
	other := c.allowed[foldTool(text)]
	switch {
	case slices.ContainsFunc(toolMethods[:], fits):
		return "", false
	case other != nil && !slices.ContainsFunc(other, isDenied):
		why = fmt.Sprintf("an allow rule spells it differently: did you mean %.120q?", other[0])
		return why, len(c.sites) > 1 // different servers may spell the name differently
	case other != nil:
		return "", false
	case strings.HasPrefix(text, "mcp__"):
		return "the mcp__SERVER__ prefix is added by clients and is not part of the tool name", true
	case strings.HasSuffix(text, "_"):
		return fmt.Sprintf("it must match the whole name: did you mean %.120q?", text+"*"), true
	case isPrefix && strings.HasSuffix(head, "."):
		return fmt.Sprintf("the dot is treated as part of the name: did you mean %.120q?",
			strings.TrimSuffix(head, ".")+"*"), true
	case !strings.Contains(text, "/"): // names such as resources_list are ordinary tools
		return "", false
	}

	for _, method := range toolMethods {
		family, _, _ := strings.Cut(method, "/")
		if names.Near(text, method) {
			return fmt.Sprintf("MCP has no such method: did you mean %q?", method), true
		}
		if names.Near(text, family+"/*") && isPrefix && strings.HasSuffix(head, "/") {
			return fmt.Sprintf("MCP has no such method: did you mean %q?", family+"/*"), true
		}
	}
	return "", false
}

// foldTool normalizes a tool name, so that delete_ticket, Delete-Ticket and deleteTicket are equal.
func foldTool(name string) string {
	return strings.ToLower(strings.ReplaceAll(strings.ReplaceAll(name, "_", ""), "-", ""))
}

// permits returns the permits on the rule's routes that name tools.
func (c *ruleCheck) permits() (permits []*rule) {
	seen := map[*rule]bool{}
	for _, at := range c.sites {
		for _, r := range at.rules() {
			if !r.forbid && r.operations&needTool != 0 && !seen[r] {
				seen[r], permits = true, append(permits, r)
			}
		}
	}
	return permits
}

// toolsOf returns the tools that the rules name, and their prefixes, keyed by foldTool.
func toolsOf(rules []*rule) map[string][]string {
	tools := map[string][]string{}
	add := func(name string) {
		if key := foldTool(name); !slices.Contains(tools[key], name) {
			tools[key] = append(tools[key], name)
		}
	}

	for _, r := range rules {
		for t := range formulaOf(r).terms() {
			if t.attribute != "context.tool" || t.guard {
				continue
			}

			name := t.text()
			add(name)
			for i, sign := range name {
				if strings.ContainsRune("_-./", sign) {
					add(name[:i+1] + "*")
				}
			}
		}
	}
	return tools
}

func (c *ruleCheck) unlikelyPath(t *term) (why string, once bool) {
	path, at := t.text(), c.sites[0]
	switch {
	case strings.ContainsAny(path, "?#"):
		return "rules see the path without its query", false
	case pathTemplate.MatchString(path):
		return "a path cannot contain parameters, regular expressions or lists. For a pattern, write a Cedar " +
			"policy with like \"/users/*/keys\"", false
	case pathDotStar.MatchString(path):
		return "like does not support regular expressions, so the dot before * matches only a dot" +
			c.didYouMean(t, strings.ReplaceAll(path, ".*", "*")), true
	case len(c.sites) == 1 && at.UpstreamPath != at.Path && !below(at.Path, at.UpstreamPath) &&
		below(path, at.UpstreamPath) && !below(at.UpstreamPath, path):
		return "rules see the path that users send, not the one that the application gets" +
			c.didYouMean(t, at.publicPath(path)), true
	}
	return "", false
}

// unlikelyMethod returns a hint if a Cedar policy names an unregistered HTTP method that resembles a
// registered method.
func unlikelyMethod(t *term) string {
	method := t.text()
	if t.attribute == "action" || t.patterns != nil || slices.Contains(otherMethods[:], method) ||
		actionNumber(method) != actionOther {
		return ""
	}
	for _, known := range actionNames[:actionOther] {
		if names.Near(method, known) {
			return fmt.Sprintf("HTTP has no such method: did you mean %q?", known)
		}
	}
	if method == "READ" || method == "WRITE" || strings.Contains(method, "*") {
		return `HTTP has no such method: for a group of methods, write action in Action::"write"`
	}
	return ""
}

// amrValues lists the authentication methods in RFC 8176. It is read-only.
var amrValues = [...]string{"face", "fpt", "geo", "hwk", "iris", "kba", "mca", "mfa", "otp", "pin", "pop",
	"pwd", "rba", "retina", "sc", "sms", "swk", "tel", "user", "vbm", "wia"}

func unlikelyAMR(text string) string {
	likely := strings.ToLower(strings.TrimSpace(text))
	if likely == "2fa" {
		likely = "mfa"
	}
	if likely != text && slices.Contains(amrValues[:], likely) {
		return fmt.Sprintf("identity providers send the values of RFC 8176: did you mean %q?", likely)
	}
	return ""
}
