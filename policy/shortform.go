package policy

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// shortForm compiles one item. It collects every problem; the policy is used only if there is none.
type shortForm struct {
	item      Item
	deny      bool
	schedules map[string]*schedule
	wildcards []string // see Route.FleetHosts
	policy    *ast.Policy
	emails    *emailList // nil if the item has none
	problems  []error
}

// compileItem compiles an item to one Cedar policy. Each key becomes a separate clause, so that an
// explanation can name the key that failed. It builds an AST rather than text, which prevents injection
// through values. The policy contains only the item's first email address, which is enough for the validator.
// See withEmails.
func compileItem(
	it Item, deny bool, id, source string, resource ast.IsResourceScopeNode, schedules map[string]*schedule,
	wildcards []string,
) (*ast.Policy, *emailList, error) {
	c := shortForm{item: it, deny: deny, schedules: schedules, wildcards: wildcards, policy: ast.Permit()}
	if deny {
		c.policy = ast.Forbid()
	}
	c.policy.Annotate("id", types.String(id)).Annotate("source", types.String(source))
	c.policy.Resource = resource

	c.checkSize()
	c.who()
	c.methods()
	c.paths()
	c.ips()
	c.hours()
	c.servers()
	c.operation("tool", it.Tools)
	c.operation("account", it.Accounts)

	if it.MFA != 0 {
		if c.allowOnly("mfa") {
			session := ast.Context().Access("session")
			limit := ast.ExtensionCall("duration", ast.String(cedarDuration(time.Duration(it.MFA))))
			c.policy.When(ifPresent(session.Has("mfaAge"), session.Access("mfaAge").LessThanOrEqual(limit), deny))
		}
	}
	c.signIn()

	if !it.Until.IsZero() {
		until := it.Until.UTC().Format("2006-01-02T15:04:05.000Z")
		c.policy.When(ast.Context().Access("time").Access("now").LessThan(ast.ExtensionCall("datetime",
			ast.String(until))))
	}
	return c.policy, c.emails, errors.Join(c.problems...)
}

func (c *shortForm) bad(format string, args ...any) {
	c.problems = append(c.problems, problem(format, args...))
}

// ifPresent guards a clause on an optional attribute. If the attribute is absent, the result is true if deny
// is set and false otherwise, so that a missing attribute satisfies a deny but not an allow.
func ifPresent(has, clause ast.Node, deny bool) ast.Node {
	if deny {
		return ast.IfThenElse(has, clause, ast.True())
	}
	return has.And(clause)
}

func (c *shortForm) allowOnly(key string) bool {
	if c.deny {
		c.bad("%s: only valid in allow rules, because it would be ambiguous in a deny rule: write a Cedar "+
			"policy instead", key)
	}
	return !c.deny
}

func (c *shortForm) checkSize() {
	it, size := c.item, 0
	for _, values := range [][]string{it.Groups, it.Users, it.Emails, it.Domains, it.Services, it.Methods,
		it.Paths, it.IPs, it.Hours, it.Tools, it.Accounts, it.Servers, it.ACR, it.Devices} {
		if values != nil && len(values) == 0 {
			c.bad("must not be an empty list: specify at least one value")
		}
		for _, v := range values {
			size += len(v) + 4
			if v == "" || strings.ContainsFunc(v,
				func(r rune) bool { return r < 0x20 || r == 0x7f || r == '\uFFFD' }) {
				c.bad("%.60q: must be non-empty plain text", v)
			}
		}
	}

	for _, email := range it.Emails { // emails are limited by count instead of size
		size -= len(email) + 4
	}

	if size > maxText {
		c.bad("too large (%d bytes; the limit is %d): split its lists across several rules", size, maxText)
	}
	if len(it.Emails) > maxEmails {
		c.bad("emails: too many addresses (%d; the limit is %d): split them across several rules",
			len(it.Emails), maxEmails)
	}
}

func (c *shortForm) who() {
	it := c.item
	var keys []string
	add := func(key string, present bool) {
		if present {
			keys = append(keys, key)
		}
	}

	add("groups", len(it.Groups) > 0)
	add("users", len(it.Users) > 0)
	add("emails", len(it.Emails) > 0)
	add("domains", len(it.Domains) > 0)
	add("services", len(it.Services) > 0)
	add("authenticated", it.Authenticated)
	add("anyone", it.Anyone)

	switch {
	case len(keys) > 1:
		c.bad("%s: a rule can have only one of these fields: to require all of them, write a Cedar policy",
			strings.Join(keys, " and "))
		return
	case len(keys) == 0 && !c.deny:
		c.bad("an allow rule must say who is allowed, for example by groups, users, emails or services")
		return
	case len(keys) == 0:
		return
	}

	switch keys[0] {
	case "groups":
		c.principalIn(typeGroup, it.Groups)
	case "users":
		c.principalIn(typeUser, it.Users)
	case "services":
		c.principalIn(typeService, it.Services)
	case "emails":
		emails := c.cleaned(it.Emails, cleanEmail, "an email address such as ana@example.com")
		c.emails = newEmailList(emails)
		c.policy.When(attributeIn("email", stringSet(emails[:min(len(emails), 1)]), c.deny))
	case "domains":
		domains := c.cleaned(it.Domains, cleanDomain, "a domain such as example.com")
		c.policy.When(attributeIn("domain", stringSet(domains), c.deny))
	case "authenticated":
		c.policy.When(ast.Principal().Is(typeUser).Or(ast.Principal().Is(typeService)))
	}
}

// principalIn restricts the policy to principals that are in any of the entities. Cedar's "in" is reflexive,
// so this works for users as well as groups.
func (c *shortForm) principalIn(t types.EntityType, ids []string) {
	for _, id := range ids {
		if t == typeService {
			continue
		}
		if err := checkQualified(t, id); err != nil {
			c.problems = append(c.problems, err)
		}
	}
	if len(ids) == 1 {
		c.policy.PrincipalIn(uid(t, ids[0]))
		return
	}
	set := make([]ast.Node, len(ids))
	for i, id := range ids {
		set[i] = ast.EntityUID(t, types.String(id))
	}
	c.policy.When(ast.Principal().In(ast.Set(set...)))
}

func (c *shortForm) cleaned(values []string, clean func(string) string, want string) []string {
	cleaned := make([]string, 0, len(values))
	for _, v := range values {
		if clean(v) == "" {
			c.bad("%.60q is not %s", v, want)
			continue
		}
		cleaned = append(cleaned, clean(v))
	}
	return cleaned
}

// otherMethods lists the registered HTTP methods that have no Cedar action of their own.
var otherMethods = [...]string{"ACL", "BIND", "CHECKIN", "CHECKOUT", "CONNECT", "COPY", "LABEL", "LINK",
	"LOCK", "MERGE", "MKACTIVITY", "MKCALENDAR", "MKCOL",
	"MKREDIRECTREF", "MKWORKSPACE", "MOVE", "ORDERPATCH", "PROPFIND", "PROPPATCH", "QUERY", "REBIND", "REPORT",
	"SEARCH", "TRACE", "UNBIND", "UNCHECKOUT", "UNLINK",
	"UNLOCK", "UPDATE", "UPDATEREDIRECTREF", "VERSION-CONTROL"} // read-only

func (c *shortForm) methods() {
	it := c.item
	if len(it.Methods) == 0 {
		c.policy.ActionIn(uid(typeAction, "http"))
		return
	}

	known := []string{"read", "write", "other", "GET", "HEAD", "OPTIONS", "POST", "PUT", "PATCH", "DELETE"}
	var actions []types.EntityUID
	var others []string
	for _, m := range it.Methods {
		switch {
		case slices.Contains(known, m):
			actions = append(actions, uid(typeAction, m))
		case slices.Contains(otherMethods[:], m):
			others = append(others, m)
		default:
			c.bad("unknown method %.40q%s", m, names.Suggest(m, known))
		}
	}

	if len(others) == 0 {
		c.policy.ActionInSet(actions...)
		return
	}

	c.policy.ActionIn(uid(typeAction, "http"))
	clause := stringSet(others).Contains(ast.Context().Access("http").Access("method"))
	for _, a := range actions {
		clause = ast.Action().In(ast.Value(a)).Or(clause)
	}
	c.policy.When(clause)
}

func (c *shortForm) paths() {
	var prefixes, exact []string
	for _, p := range c.item.Paths {
		path, isExact := strings.CutPrefix(p, "=")
		clean := path
		if !isExact && path != "/" {
			clean = strings.TrimSuffix(path, "/")
		}

		switch {
		case strings.ContainsAny(path, "*?#"):
			c.bad("path %.80q: globs, queries and fragments are not allowed: /x/ means /x and everything under it, "+
				"=/x means exactly /x", p)
		case !isExact && !strings.HasSuffix(path, "/"):
			path = "/" + strings.TrimPrefix(path, "/")
			c.bad("path %.80q: write %.80q for this path and everything under it, or %.80q for "+
				"this path only", p, path+"/",
				"="+path)
		case checkPath(clean) != "":
			c.bad("path %.80q: %s", p, checkPath(clean))
		case isExact:
			exact = append(exact, clean)
		default:
			prefixes = append(prefixes, clean)
		}
	}

	http := ast.Context().Access("http")
	var clauses []ast.Node
	switch len(prefixes) {
	case 0:
	case 1:
		clauses = append(clauses, http.Access("under").Contains(ast.String(prefixes[0])))
	default:
		clauses = append(clauses, http.Access("under").ContainsAny(stringSet(prefixes)))
	}

	switch len(exact) {
	case 0:
	case 1:
		clauses = append(clauses, http.Access("path").Equal(ast.String(exact[0])))
	default:
		clauses = append(clauses, stringSet(exact).Contains(http.Access("path")))
	}
	c.whenAny(clauses)
}

func (c *shortForm) ips() {
	var clauses []ast.Node
	for _, s := range c.item.IPs {
		p, err := parseRange(s)
		if err != nil {
			c.problems = append(c.problems, err)
			continue
		}
		clauses = append(clauses,
			ast.Context().Access("session").Access("ip").IsInRange(ast.ExtensionCall("ip", ast.String(p.String()))))
	}
	c.whenAny(clauses)
}

// parseRange parses an IP address or a prefix. It rejects an IPv4-mapped address, which could never match,
// and a prefix with host bits set, which is ambiguous.
func parseRange(s string) (netip.Prefix, error) {
	p, err := netip.ParsePrefix(s)
	if addr, addrErr := netip.ParseAddr(s); addrErr == nil && addr.Zone() == "" {
		p, err = netip.PrefixFrom(addr, addr.BitLen()), nil
	}
	switch {
	case err != nil:
		return p, fault.New(fault.Invalid, "%.60q is not an address or prefix such as 10.0.0.0/8", s)
	case p.Addr().Is4In6():
		return p, fault.New(fault.Invalid, "%.60q: write the IPv4 address itself, not its IPv6 form", s)
	case p != p.Masked():
		return p, fault.New(fault.Invalid, "%.60q is not the first address of its prefix: write %q for this "+
			"address only, or %q for the whole network", s, p.Addr(), p.Masked())
	}
	return p, nil
}

func (c *shortForm) hours() {
	var clauses []ast.Node
	for _, name := range c.item.Hours {
		if _, ok := c.schedules[name]; !ok {
			c.bad("hours: %w", noSuch("schedule", name, sortedKeys(c.schedules)))
		}
		clauses = append(clauses, ast.Context().Access("time").Access("active").Contains(ast.String(name)))
	}
	c.whenAny(clauses)
}

func (c *shortForm) whenAny(clauses []ast.Node) {
	if len(clauses) > 0 {
		c.policy.When(anyOf(clauses))
	}
}

func anyOf(clauses []ast.Node) ast.Node {
	out := clauses[0]
	for _, clause := range clauses[1:] {
		out = out.Or(clause)
	}
	return out
}

func stringSet(values []string) ast.Node {
	nodes := make([]ast.Node, len(values))
	for i, v := range values {
		nodes[i] = ast.String(v)
	}
	return ast.Set(nodes...)
}

// checkQualified rejects a user or group ID without a provider prefix, because it could never match.
func checkQualified(t types.EntityType, id string) error {
	provider, rest, ok := strings.Cut(id, "/")
	if t == typeUser && provider == identity.ServiceProvider {
		return fault.New(fault.Invalid, "user %.80q: is a service: write services: [%.60s] or, in Cedar, "+
			"Service::%.60q", id, rest, rest)
	}
	if ok && provider != "" && rest != "" {
		return nil
	}
	hint := ""
	if t == typeUser && strings.Contains(id, "@") {
		hint = " (for an email address, use emails or principal.email)"
	}
	return fault.New(fault.Invalid, "%s %.80q: the identity provider is missing: write it as PROVIDER/%s%s",
		strings.ToLower(string(t)), id, escape.Line(strings.Trim(id, "/")), hint)
}

func cedarDuration[D interface{ Milliseconds() int64 }](d D) string {
	return fmt.Sprintf("%dms", d.Milliseconds())
}
