package oauth2proxy

import (
	"bytes"
	"encoding/csv"
	"net/url"
	"regexp/syntax"
	"slices"
	"strconv"
	"strings"

	"github.com/cedar-policy/cedar-go/types"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
	"github.com/iapmesh/iapmesh/internal/text/usertext"
)

var (
	domainName   = lazy.MustCompile(`^[\pL\pN_-]+(\.[\pL\pN_-]+)*$`)
	emailAddress = lazy.MustCompile(`^[^@\s*"<>;]+@[\pL\pN_-]+(\.[\pL\pN_-]+)*$`)
)

// access converts oauth2-proxy's access rule. A user needs an email address that the provider does not mark
// as unverified, and that is in an allowed domain or in authenticated_emails_file. If groups is not empty,
// the user must also be in one of the groups.
func (c *converter) access(groups []string) *setup.Access {
	var domains, parents []string
	anyAddress := false
	for _, domain := range c.list("email_domains") {
		domain = strings.ToLower(domain)
		switch parent, below := strings.CutPrefix(strings.TrimPrefix(domain, "*"), "."); {
		case domain == "*":
			anyAddress = true
		case below && domainName.MatchString(parent):
			parents = append(parents, parent)
		case domainName.MatchString(domain):
			domains = append(domains, domain)
		default:
			c.note("email_domains", strconv.Quote(domain)+" is not a domain, so it allows nobody")
		}
	}

	emails := c.emails()
	switch {
	case !anyAddress && len(domains)+len(parents)+len(emails) == 0:
		c.restricts("email_domains", "neither this option nor authenticated_emails_file allows anyone")
		return nil
	case !anyAddress && len(parents)+len(groups) == 0:
		return &setup.Access{Domains: domains, Emails: emails}
	case anyAddress && len(groups) == 0 && c.plan.OpenToAll():
		c.restricts("email_domains", "\"*\" would admit anyone who creates an account with this provider")
		return nil
	}

	// Use a Cedar condition: an allow item cannot combine conditions with AND, and "authenticated" would also
	// allow users without an email address.
	all := []string{"principal has email"}
	if !anyAddress {
		var anyOf []string
		if len(domains) > 0 {
			anyOf = append(anyOf, set("", "", domains)+".contains(principal.domain)")
		}
		for _, parent := range parents {
			anyOf = append(anyOf, `principal.domain like "*.`+parent+`"`)
		}
		if len(emails) > 0 {
			anyOf = append(anyOf, set("", "", emails)+".contains(principal.email)")
		}
		all = []string{"principal has email && principal has domain", "(" + strings.Join(anyOf, " || ") + ")"}
	}

	if len(groups) > 0 {
		all = append(all, "principal in "+set("Group::", c.plan.ProviderName()+"/", groups))
	}
	return &setup.Access{When: strings.Join(all, " &&\n       ")}
}

// ingress looks for signs that an ingress uses oauth2-proxy for forward authentication and proxies the
// requests itself. The real access rule may then be in the ingress, as in /oauth2/auth?allowed_groups=staff.
func (c *converter) ingress() {
	const why = ": an ingress may be using oauth2-proxy for forward auth, with rules that are not in this " +
		"file. See docs/ingress.md"

	forwards, placeholder := false, false
	for _, text := range c.list("upstreams") {
		u, err := url.Parse(text)
		if err != nil {
			continue // the upstreams method reports this error
		}
		forwards = forwards || slices.Contains([]string{"http", "https", "unix"}, u.Scheme)
		placeholder = placeholder || u.Scheme == "static" || u.Scheme == "file" && u.Path == "/dev/null"
	}

	switch {
	case placeholder:
		c.restricts("upstreams", "static:// and file:///dev/null do not point to an application"+why)
	case !forwards:
		c.restricts("upstreams", "none of them is an application"+why)
	}

	for _, option := range []string{"set_xauthrequest", "set_authorization_header", "set_basic_auth"} {
		if c.flag(option, false) {
			c.restricts(option, "it sets headers for forward auth"+why)
		}
	}
}

func set(entity, prefix string, values []string) string {
	quoted := make([]string, len(values))
	for i, v := range values {
		quoted[i] = entity + string(types.String(prefix+v).MarshalCedar())
	}
	return "[" + strings.Join(quoted, ", ") + "]"
}

// emails returns the addresses in the first column of authenticated_emails_file. Like oauth2-proxy, it
// ignores the whole file if any line is not valid CSV.
func (c *converter) emails() (emails []string) {
	const option = "authenticated_emails_file"
	file := c.text(option)
	if file == "" {
		return nil
	}

	data, err := usertext.ReadFile(file)
	if err != nil {
		c.note(option, "its users were skipped: "+err.Error())
		return nil
	}

	r := csv.NewReader(bytes.NewReader(data))
	r.Comment, r.TrimLeadingSpace = '#', true
	records, err := r.ReadAll()
	if err != nil {
		c.note(option, "its users were skipped, as in oauth2-proxy: "+err.Error())
		return nil
	}

	for _, record := range records {
		if email := strings.ToLower(strings.TrimSpace(record[0])); emailAddress.MatchString(email) {
			emails = append(emails, email)
		} else {
			c.note(option, strconv.Quote(email)+" is not an email address and was skipped")
		}
	}

	c.note(option, "its addresses are copied to mesh.yaml: later changes to the file have no effect")
	slices.Sort(emails)
	return slices.Compact(emails)
}

var methodAndPath = lazy.MustCompile(`^([A-Za-z]*)=([^=]*)$`)

// public converts the options that exempt requests from sign-in.
func (c *converter) public() {
	for _, option := range []string{"skip_auth_regex", "skip_auth_routes"} {
		for _, entry := range c.list(option) {
			method, pattern := "", entry
			if m := methodAndPath.FindStringSubmatch(entry); m != nil && option == "skip_auth_routes" {
				method, pattern = strings.ToUpper(m[1]), m[2]
			}
			when, ok := pathCondition(pattern)
			if !ok {
				c.note(option, strconv.Quote(entry)+" now requires sign-in: only ^/path$ and ^/prefix are carried over")
				continue
			}
			if method != "" {
				when = `context.http.method == "` + method + `" && ` + when
			}
			c.plan.Details.Public = append(c.plan.Details.Public, when)
		}
	}
}

var plainPath = lazy.MustCompile(`^/[A-Za-z0-9/._~-]*$`)

// pathCondition converts a regular expression to a Cedar condition on the path. It returns false unless the
// pattern is an exact path or a prefix. An unescaped dot is treated as a literal dot, which is what users
// intend.
func pathCondition(pattern string) (string, bool) {
	re, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil || re.Op != syntax.OpConcat || re.Sub[0].Op != syntax.OpBeginText {
		return "", false
	}

	parts, exact := re.Sub[1:], false
	if last := len(parts) - 1; parts[last].Op == syntax.OpEndText {
		parts, exact = parts[:last], true
	}
	if last := len(parts) - 1; last >= 0 && parts[last].Op == syntax.OpStar &&
		parts[last].Sub[0].Op == syntax.OpAnyCharNotNL {
		parts, exact = parts[:last], false
	}

	path := ""
	for _, part := range parts {
		switch {
		case part.Op == syntax.OpLiteral && part.Flags&syntax.FoldCase == 0:
			path += string(part.Rune)
		case part.Op == syntax.OpAnyCharNotNL:
			path += "."
		default:
			return "", false
		}
	}

	if exact {
		return `context.http.path == "` + path + `"`, plainPath.MatchString(path)
	}
	return `context.http.path like "` + path + `*"`, plainPath.MatchString(path)
}
