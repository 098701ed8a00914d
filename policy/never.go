package policy

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/cedar-policy/cedar-go/types"
	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// checkNames rejects a path, tool, account or server that would not be valid in a rule.
func (n Never) checkNames() error {
	path, _ := n.path()
	switch {
	case strings.ContainsAny(path, "*?#"):
		return fault.New(fault.Invalid, "path %.80q: globs, queries and fragments are not allowed: /x/ means /x "+
			"and everything under it, =/x means exactly /x", n.Path)
	case n.Path != "" && checkPath(path) != "":
		return fault.New(fault.Invalid, "path %.80q: %s", n.Path, checkPath(path))
	case strings.ContainsAny(strings.TrimSuffix(n.Tool, "*")+strings.TrimSuffix(n.Account, "*"), "*?"):
		return fault.New(fault.Invalid, "tool and account: the only wildcard is a * at the end")
	case n.Server != "" && !IsServerName(n.Server) && !IsServerName(strings.TrimSuffix(n.Server, "*")+"x"):
		return fault.New(fault.Invalid, "server %+.80q: must be a name such as web-1, or a prefix with *", n.Server)
	case notAToolName(n.Tool) != "":
		return fault.New(fault.Invalid, "tool %.80q: %s", n.Tool, notAToolName(n.Tool))
	}
	return nil
}

// path parses Path with the same syntax as rules.
func (n Never) path() (path string, withBelow bool) {
	path, exact := strings.CutPrefix(n.Path, "=")
	return path, !exact && strings.HasSuffix(path, "/")
}

// rule returns a rule that matches the requests that the invariant describes. If ownAccount is true, the
// invariant's account also matches the caller's personal account.
func (n Never) rule(s *Set, ownAccount bool) *rule {
	p := ast.Forbid()
	request, session := ast.Context().Access("http"), ast.Context().Access("session")

	switch path, withBelow := n.path(); {
	case withBelow:
		p.When(request.Access("under").Contains(ast.String(cmp.Or(strings.TrimSuffix(path, "/"), "/"))))
	case path != "":
		p.When(request.Access("path").Equal(ast.String(path)))
	}

	var methods []ast.Node
	for _, m := range n.Methods {
		if m == "read" || m == "write" {
			methods = append(methods, ast.Action().In(ast.Value(uid(typeAction, m))))
		} else {
			methods = append(methods, request.Access("method").Equal(ast.String(m)))
		}
	}
	if len(methods) > 0 {
		p.When(anyOf(methods))
	}

	if n.Tool != "" {
		p.When(ast.Context().Has("tool").And(named(ast.Context().Access("tool"), n.Tool)))
	}
	if n.Account != "" {
		account := ast.Context().Access("account")
		fits := named(account, n.Account)
		if ownAccount {
			fits = fits.Or(named(account, OwnAccount))
		}
		p.When(ast.Context().Has("account").And(fits))
	}
	if n.Server != "" {
		p.When(named(request.Access("host"), strings.Replace(n.Server+".*", "*.*", "*", 1)))
	}

	for attribute, age := range map[types.String]OlderThan{"authAge": n.AuthAge, "keyringAge": n.KeyringAge} {
		if age > 0 {
			limit := ast.ExtensionCall("duration", ast.String(cedarDuration(time.Duration(age))))
			p.When(session.Access(attribute).GreaterThanOrEqual(limit))
		}
	}

	r := newRule("never", "", p, nil, s.actions)
	r.short = true
	return r
}

// named returns a condition that matches an attribute against name. A trailing * in name matches a prefix.
func named(attribute ast.Node, name string) ast.Node {
	if head, isPrefix := strings.CutSuffix(name, "*"); isPrefix {
		return attribute.Like(types.NewPattern(head, types.Wildcard{}))
	}
	return attribute.Equal(ast.String(name))
}

// fits reports whether text matches name. A trailing * in name matches a prefix.
func fits(text, name string) bool {
	head, isPrefix := strings.CutSuffix(name, "*")
	return text == name || isPrefix && strings.HasPrefix(text, head)
}

// neverSuite runs the invariants of one test file, and holds their shared state.
type neverSuite struct {
	Tests
	set      *Set
	decide   TestDecider
	requests []Request                   // requests from the file's tests
	start    time.Time                   // the time of the earliest request
	callers  map[[2]string]*callerSearch // by route and Never.Account
}

func (s *Set) newNeverSuite(t Tests, decide TestDecider) *neverSuite {
	suite := &neverSuite{Tests: t, set: s, decide: decide, start: defaultTime(),
		callers: map[[2]string]*callerSearch{}}
	for _, test := range t.Tests {
		r, err := s.testRequest(t, test.Request)
		if err != nil {
			continue // runTest reports the error
		}

		suite.requests = append(suite.requests, r)
		if r.Now.Before(suite.start) {
			suite.start = r.Now
		}
	}
	return suite
}

// neverRun holds the state for checking one invariant.
type neverRun struct {
	*neverSuite
	Never
	rules  map[bool]*rule // keyed by the ownAccount argument of Never.rule
	routes []*site        // routes that support the invariant's tool, account or server

	tried    bool   // some route can receive a request that matches the invariant
	obstacle string // why the last matching request does not reach its route
	unproven string
	failure  *TestResult
}

func (suite *neverSuite) run(n Never) TestResult {
	s := suite.set
	failed := func(format string, args ...any) TestResult {
		return TestResult{Line: n.Line, Problem: fmt.Sprintf(format, args...)}
	}
	switch err := n.checkNames(); {
	case err != nil:
		return failed("%v", err)
	case n.Route != "" && s.routes[n.Route] == nil:
		return failed("there is no route %.60q%s", n.Route, names.Suggest(n.Route, sortedKeys(s.routes)))
	case n.Region != "" && s.regions != nil && !s.regions[n.Region]:
		return failed("%v", noSuch("region", n.Region, sortedKeys(s.regions)))
	}

	run := &neverRun{neverSuite: suite, Never: n,
		rules: map[bool]*rule{false: n.rule(s, false), true: n.rule(s, true)}}
	op := Operation{Tool: n.Tool, Account: n.Account}
	for _, name := range sortedKeys(s.routes) {
		has := s.routes[name].operations
		if name != cmp.Or(n.Route, name) || has.Of(op) != op || n.Server != "" && !has.Servers {
			continue
		}

		run.routes = append(run.routes, s.cachedSite(name))
		if err := run.searchRoute(s.cachedSite(name)); err != nil {
			return failed("%v", err)
		}
		if run.failure != nil {
			return *run.failure
		}
	}

	switch {
	case len(run.routes) == 0 && n.Server != "":
		return failed("its routes have no servers")
	case len(run.routes) == 0 && op != Operation{}:
		return failed("its routes have no tools, or no accounts")
	case !run.tried && run.redundant():
		return TestResult{Line: n.Line, Pass: true, Warning: "no requests were tested: " + run.reason()}
	case !run.tried:
		return failed("no requests were tested: %s", run.reason())
	}
	return TestResult{Line: n.Line, Pass: true, NotProven: run.unproven}
}

// searchRoute searches for a counterexample on one route, using the invariant's caller. If the invariant
// names no caller, it tries the file's users, and then every class of caller that the rules distinguish.
func (n *neverRun) searchRoute(at *site) error {
	base := n.set.firstRequest(at)
	base.Now, base.KeyringAge = n.start, time.Duration(n.KeyringAge)
	base.SourceIP, base.Region = cmp.Or(n.IP, base.SourceIP), cmp.Or(n.Region, base.Region)

	if n.User != "" || n.Anonymous {
		err := n.set.setCaller(&base, n.Tests, n.User, time.Duration(n.AuthAge))
		if err == nil {
			n.searchCaller(at, base, false)
		}
		return err
	}

	for _, name := range sortedKeys(n.Users) {
		if n.failure == nil && n.set.setCaller(&base, n.Tests, name, time.Duration(n.AuthAge)) == nil {
			n.searchCaller(at, base, false)
		}
	}

	key := [2]string{at.name(), n.Account}
	if n.callers[key] == nil {
		n.callers[key] = &callerSearch{routes: []*search{n.set.searchAt(at.name())}, account: n.rules[false]}
		n.callers[key].run()
	}
	n.unproven = cmp.Or(n.unproven, n.callers[key].unproven)

	callers := []identity.Identity{{}}
	for _, name := range sortedKeys(n.set.services) {
		callers = append(callers, n.set.services[name])
	}
	for _, who := range append(callers, n.callers[key].users...) {
		base.Principal, base.Anonymous = who, who.Subject == ""
		if !base.Anonymous {
			base.Principal.AuthTime = base.Now.Add(-time.Duration(n.AuthAge))
		}
		if n.failure == nil {
			n.searchCaller(at, base, true)
		}
	}
	return nil
}

// searchCaller searches for an allowed request from one caller. invented marks a synthetic caller that
// represents a whole class.
func (n *neverRun) searchCaller(at *site, base Request, invented bool) {
	ownName := at.ownName(&base.Principal)
	q := question{base: base, sides: n.set.viewsOf(at, base, invented), everyHost: true, opening: true,
		anyCaller: invented, only: n.rules[ownName != "" && fits(ownName, n.Account)]}
	if len(q.sides) == 0 {
		return
	}

	if path, withBelow := n.path(); path != "" && !withBelow {
		q.base.Path, q.fixed = path, needPath|needUnder
	}
	if n.IP.IsValid() {
		q.fixed |= needIP
	}
	if n.Region != "" {
		q.fixed |= needRegion
	}
	if len(base.Principal.AMR) > 0 {
		q.fixed |= needAMR
	}

	if !n.tried {
		n.findAnyRequest(q)
	}

	check := func(r *Request) bool {
		if r.Operation.Account == OwnAccount && at.OwnAccount != nil {
			if ownName == "" && invented {
				return true // a different synthetic user covers personal accounts
			}
			r.Operation.Account = cmp.Or(ownName, OwnAccount)
		}
		if d := n.decide(*r, ""); d.Allow {
			n.failure = &TestResult{Line: n.Line, Got: d, Problem: n.describe(at, r, &base, d)}
		}
		return n.failure == nil
	}
	unproven := explore(q, check).notProven()
	n.unproven = cmp.Or(n.unproven, unproven)

	// Also start from the file's test requests, which may have a value that the samples lack.
	first := q.base
	for _, r := range n.requests {
		if unproven != "" && n.failure == nil && (n.Route != "" || r.Route == at.name()) {
			q.base = withValuesOf(first, &r, q.fixed)
			explore(q, check)
		}
	}
}

// findAnyRequest sets n.tried if the route can receive any request that matches the invariant, regardless of
// its rules.
func (n *neverRun) findAnyRequest(q question) {
	withoutRules := *q.sides[0]
	withoutRules.rules = nil
	q.sides, q.goal = []*Slice{&withoutRules}, findDenied

	w := explore(q, func(*Request) bool {
		n.tried = true
		return false
	})
	n.obstacle = cmp.Or(w.obstacle, n.obstacle)
}

// withValuesOf returns base with the values of other copied in, except for the fixed attributes.
func withValuesOf(base Request, other *Request, fixed needs) Request {
	base.Method, base.Now, base.KeyringAge = other.Method, other.Now, max(base.KeyringAge, other.KeyringAge)
	if fixed&needPath == 0 {
		base.Path = other.Path
	}
	if fixed&needIP == 0 {
		base.SourceIP = other.SourceIP
	}
	if fixed&needRegion == 0 {
		base.Region = other.Region
	}
	if !base.Anonymous && !other.Anonymous {
		base.Principal.AuthTime = other.Principal.AuthTime
	}
	if other.Method == http.MethodPost {
		base.Operation.Tool = other.Operation.Tool
	}
	return base
}

// viewsOf returns a Slice for each identity that a test's caller may have on a route. A route that does not
// accept the caller's identity provider treats the caller as anonymous. A user of the provider "test" is
// treated as a user of the route's first provider.
func (s *Set) viewsOf(at *site, r Request, invented bool) (views []*Slice) {
	all := []Request{r}
	if provider := r.Principal.Provider(); r.hasSignIn() && s.reach != nil &&
		!slices.Contains(at.Providers, provider) {
		as := r
		if provider == testProvider && len(at.Providers) > 0 {
			as.Principal.Subject = at.Providers[0] + strings.TrimPrefix(r.Principal.Subject, testProvider)
			all = append(all, as)
		}
		as.Principal, as.Anonymous = identity.Identity{}, true
		all = append(all, as)
	}

	for i := range all {
		sl := s.Slice(&all[i])
		if sl.set == nil {
			continue
		}
		// A temporary membership has no effect if the user is not allowed to request it.
		sl.unsure = sl.unsure || !invented && len(r.Principal.Temporary) > 0
		if invented {
			sl.addCallerTests(at)
		}
		views = append(views, sl)
	}
	return views
}

// addCallerTests adds to the slice the Cedar rules whose scope matches its caller and that have conditions on
// the caller. A synthetic caller represents a class of callers, and these conditions may be true for another
// member of that class.
func (sl *Slice) addCallerTests(at *site) {
	r := &sl.request
	groups := sl.set.index.appendOf(nil, &r.Principal)
	for rule := range at.each() {
		if r.hasSignIn() && rule.testsCaller() && rule.who.matches(principalOf(r), groups) {
			sl.rules = append(sl.rules, rule)
		}
	}
	sl.rules = uniqueRules(sl.rules)
}

// reason explains why no request was tested.
func (n *neverRun) reason() string {
	var accounts []string
	for _, at := range n.routes {
		accounts = append(accounts, at.Accounts...)
	}

	switch {
	case len(n.routes) == 0:
		return "there is no route, or no user"
	case n.lacksAccount() && len(accounts) > 0:
		return fmt.Sprintf("none of its routes has the account %.80q%s", n.Account,
			suggest(n.Account, sorted(accounts)))
	case n.Server != "" && !slices.ContainsFunc(n.routes, n.hasServer):
		return fmt.Sprintf("route %s has no server %.80q", n.routes[0].name(), n.Server)
	case n.Tool != "" && len(n.Methods) > 0 && !slices.Contains(n.Methods, http.MethodPost) &&
		!slices.Contains(n.Methods, "write"):
		return "at route " + n.routes[0].name() + ", every tool call is a POST"
	}
	return cmp.Or(n.obstacle, "none of its routes can receive such a request")
}

// lacksAccount reports whether the invariant names an account that none of its routes lists.
func (n *neverRun) lacksAccount() bool {
	return n.Account != "" && !slices.ContainsFunc(n.routes, func(at *site) bool {
		return at.Accounts == nil ||
			slices.ContainsFunc(at.Accounts, func(account string) bool { return fits(account, n.Account) })
	})
}

func (n *neverRun) hasServer(at *site) bool { return len(at.fittingServers(n.Server)) > 0 }

// describe formats a counterexample.
func (n *neverRun) describe(at *site, r, base *Request, d Decision) string {
	text := fmt.Sprintf("allowed for %s at route %s (%s): %s", describeCaller(&r.Principal), r.Route,
		requestLine(r), strings.Join(append([]string{d.Reason}, at.circumstances(r, base)...), "; "))
	if n.User != "" && len(base.Principal.AMR) == 0 && len(r.Principal.AMR) > 0 {
		text += ". If this user never has MFA, give them amr: [pwd]"
	}
	return text
}

func requestLine(r *Request) string {
	if r.Method == http.MethodConnect {
		return "a connection"
	}
	return r.Method + " " + r.Path
}

// circumstances describes a request's operation and server, and any other way in which it differs from base.
func (at *site) circumstances(r, base *Request) (out []string) {
	add := func(differs bool, format string, value string) {
		if differs {
			out = append(out, fmt.Sprintf(format, value))
		}
	}
	who := &r.Principal

	add(r.Operation.Tool != "", "the tool is %q", strings.ReplaceAll(r.Operation.Tool, otherName, "…"))
	add(r.Operation.Account != "", "the account is %q", r.Operation.Account)
	add(len(who.ACR) > 0, "the acr is %s", strings.Join(who.ACR, " "))
	if who.Device != nil {
		out = append(out, "the device belongs to "+who.Device.Authority)
	}
	add(at.operations.Servers, "the server is %s", ServerOf(r.Host))
	add(!at.operations.Servers && r.Host != base.Host, "the host is %s", r.Host)

	add(r.SourceIP != base.SourceIP, "the address is %s", r.SourceIP.String())
	add(r.Region != base.Region, "the region is %s", r.Region)
	add(!r.Now.Equal(base.Now), "the time is %s", r.Now.UTC().Format("Monday, "+time.RFC3339Nano))
	add(!slices.Equal(who.AMR, base.Principal.AMR), "the amr is %s", strings.Join(who.AMR, " "))
	add(!r.Anonymous && who.AuthTime.IsZero(), "the sign-in time is %s", "unknown")
	add(!who.AuthTime.IsZero() && who.AuthTime.Before(r.Now), "the sign-in is %s old",
		r.Now.Sub(who.AuthTime).String())
	add(r.KeyringAge > base.KeyringAge, "the node's view is %s old", r.KeyringAge.String())
	return out
}
