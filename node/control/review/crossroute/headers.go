package crossroute

import (
	"maps"
	"net/textproto"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/resource"
)

// claimHeaders warns when a header name is first added to, or last removed from, claim_headers. The values
// are unsigned and an application can have several addresses, so proxies strip these headers on every route.
func (c Change) claimHeaders() (out finding.List) {
	before, after := usedHeaders(c.Before, claimNames), usedHeaders(c.After, claimNames)
	asserted := resource.AssertionHeaders(c.After)
	affected := func(header string) []string {
		return c.routes(func(r *resource.Route) bool {
			return forwards(r, header) && asserted[r].ListedBy(header) == nil
		})
	}

	for _, header := range after.Without(before) {
		out = append(out, warn(after.ListedBy(header), affected(header), display(header)+" is new in "+
			"assertion.claim_headers, so proxies strip it from clients' requests on every route. If an "+
			"application needs that header, use a reserved name such as X-Forwarded-User instead")...)
	}
	for _, header := range before.Without(after) {
		out = append(out, warn(before.ListedBy(header), affected(header), "no route has "+display(header)+" in "+
			"assertion.claim_headers anymore, so clients can send that header. If an application still trusts "+
			"it, remove it with an empty value in request_headers")...)
	}
	return out
}

// assertionHeaders warns if an existing route starts or stops stripping a header because of another route to
// the same application.
func (c Change) assertionHeaders() (out finding.List) {
	type effect struct {
		cause *resource.Route
		text  string
	}
	var effects []effect
	affected := map[effect][]string{}

	claimedBefore, claimed := usedHeaders(c.Before, claimNames), usedHeaders(c.After, claimNames)
	before, after := resource.AssertionHeaders(c.Before), resource.AssertionHeaders(c.After)
	for _, r := range c.After.Routes {
		old := c.Before.Route(r.Name)
		if old == nil {
			continue
		}

		note := func(cause *resource.Route, header, text string) {
			if !forwards(old, header) || !forwards(r, header) {
				return
			}

			e := effect{cause, display(header) + text}
			if affected[e] == nil {
				effects = append(effects, e)
			}
			affected[e] = append(affected[e], r.Name)
		}

		was, now := before[old], after[r]
		for _, header := range now.Without(slices.Concat(claimedBefore, was)) {
			note(now.ListedBy(header), header, " carries the assertion to the same application "+
				"(assertion.headers), so proxies strip it from clients' requests there too")
		}
		for _, header := range was.Without(slices.Concat(claimed, now)) {
			note(was.ListedBy(header), header, " no longer carries the assertion to the same application "+
				"(assertion.headers), so clients can send that header")
		}
	}

	for _, e := range effects {
		out = append(out, warn(e.cause, affected[e], e.text)...)
	}
	return out
}

// usedHeaders collects the header names that field returns for all routes, except for the headers that
// proxies always strip.
func usedHeaders(c *resource.Configuration, field func(*resource.Route) []string) resource.HeaderSet {
	uses := map[string]*resource.Route{}
	for _, r := range c.Routes {
		for _, name := range field(r) {
			if name = strings.ToLower(name); !identity.BelievedHeader([]byte(name)) {
				uses[name] = r
			}
		}
	}
	return resource.HeaderSet{uses}
}

func assertionNames(r *resource.Route) []string { return r.Assertion.Headers }

func claimNames(r *resource.Route) []string {
	return slices.Collect(maps.Keys(r.Assertion.ClaimHeaders))
}

func staticNames(r *resource.Route) []string {
	return slices.AppendSeq(slices.Collect(maps.Keys(r.RequestHeaders)), maps.Keys(r.SecretHeaders))
}

// forwards reports whether the route's own settings let a client's header reach an application.
func forwards(r *resource.Route, header string) bool {
	return !r.AnswersItself() && r.TCPPort() == "" &&
		!slices.ContainsFunc(slices.Concat(assertionNames(r), claimNames(r), staticNames(r)),
			func(name string) bool { return strings.EqualFold(name, header) })
}

func display(header string) string { return textproto.CanonicalMIMEHeaderKey(header) }
