package policy

import (
	"cmp"
	"fmt"
	"iter"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/cedar-policy/cedar-go/x/exp/ast"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// neverBases are the requests that invariants are tried on.
func (s *Set) neverBases(t Tests) []Request {
	var out []Request
	for _, test := range t.Tests {
		if r, err := s.testRequest(t, test.Request); err == nil {
			out = append(out, r)
		}
	}
	who := append([]string{""}, sortedKeys(t.Users)...)
	for _, name := range sortedKeys(s.services) {
		who = append(who, s.services[name].Subject)
	}
	for _, name := range sortedKeys(s.routes) {
		server := ""
		if s.routes[name].operations.Servers { // requests tries the others
			server = ServerOf(s.siteOf(name).hostNames()[0])
		}
		for _, user := range who {
			for _, method := range []string{"GET", "POST"} {
				in := TestRequest{User: user, Anonymous: user == "", Route: name, Method: method,
					URL: "https://host.invalid/", Server: server}
				if r, err := s.testRequest(t, in); err == nil {
					out = append(out, r)
				}
				if len(out) >= maxNeverRequests {
					return out
				}
			}
		}
	}
	return out
}

// checkNames refuses a path, tool or account that a rule could not have in this form.
func (n Never) checkNames() error {
	path, _ := n.path()
	switch {
	case strings.ContainsAny(path, "*?#"):
		return fault.New(fault.Invalid, "path %.80q: globs, queries and fragments are not allowed: /x/ means /x "+
			"and all below it, =/x means exactly /x", n.Path)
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

// path reads Path as rules do.
func (n Never) path() (path string, withBelow bool) {
	path, exact := strings.CutPrefix(n.Path, "=")
	return path, !exact && strings.HasSuffix(path, "/")
}

// neverRun is one invariant while it is tried.
type neverRun struct {
	Never
	set    *Set
	routes map[string]*neverRoute
	missed string // why the last request that it has left out does not come to its route
}

// neverRoute has the values that fit an invariant at one route. A list is nil if it says nothing of them.
type neverRoute struct {
	*site
	paths, tools, accounts []string
	servers                []string // as hosts; nil if it is no fleet
}

func (s *Set) runNever(t Tests, n Never, bases []Request, decide TestDecider) TestResult {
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
	run := neverRun{Never: n, set: s, routes: map[string]*neverRoute{}}
	op := Operation{Tool: n.Tool, Account: n.Account}
	tried, hasOperation, seen := false, op == Operation{} && n.Server == "", map[string]bool{}
	for _, base := range bases {
		if err := run.bend(t, &base); err != nil {
			return failed("%v", err)
		}
		key := fmt.Sprint(base) // many are the same by now
		if has := s.routes[base.Route].operations; seen[key] || has.Of(op) != op || n.Server != "" && !has.Servers {
			continue
		}
		seen[key], hasOperation = true, true
		for r := range run.withSignIns(base) {
			tried = tried || !r.Anonymous || n.AuthAge == 0 || n.Anonymous
			if d := decide(r, ""); d.Allow {
				res := failed("allowed for %s at route %s (%s %s): %s", cmp.Or(r.Principal.Subject, "nobody"),
					r.Route, actionNames[actionNumber(r.Method)], r.Path, d.Reason)
				res.Problem += run.found(r.Operation) + signInFound(&r.Principal)
				if s.routes[r.Route].operations.Servers {
					res.Problem += "; the server is " + ServerOf(r.Host)
				}
				res.Got = d
				return res
			}
		}
	}
	switch {
	case !hasOperation && n.Server != "":
		return failed("its routes have no servers")
	case !hasOperation:
		return failed("its routes have no tools, or no accounts")
	case !tried && run.redundant():
		return TestResult{Line: n.Line, Pass: true, Warning: "it has tried no request: " + run.reason()}
	case !tried:
		return failed("it has tried no request: %s", cmp.Or(run.reason(), "there is no route, or no user"))
	}
	return TestResult{Line: n.Line, Pass: true}
}

// found names the tool or account that a prefix has stood for.
func (n Never) found(op Operation) (text string) {
	if strings.HasSuffix(n.Tool, "*") {
		text += fmt.Sprintf("; the tool is %q", strings.ReplaceAll(op.Tool, unnamed, "…"))
	}
	if strings.HasSuffix(n.Account, "*") {
		text += fmt.Sprintf("; the account is %q", op.Account)
	}
	return text
}

// reason says why no request was tried.
func (n *neverRun) reason() string {
	var accounts []string
	for _, at := range n.routes {
		if n.Account == "" || len(at.accounts) > 0 {
			return n.missed
		}
		accounts = append(accounts, at.Accounts...)
	}
	if len(accounts) == 0 {
		return n.missed
	}
	return fmt.Sprintf("none of its routes has the account %.80q%s", n.Account,
		suggest(n.Account, sorted(accounts)))
}

// bend gives a request those values of the invariant that stand for one.
func (n *neverRun) bend(t Tests, r *Request) error {
	r.Route, r.Region = cmp.Or(n.Route, r.Route), cmp.Or(n.Region, r.Region)
	r.SourceIP, r.KeyringAge = cmp.Or(n.IP, r.SourceIP), cmp.Or(time.Duration(n.KeyringAge), r.KeyringAge)
	r.Operation = n.set.routes[r.Route].operations.Of(r.Operation)
	if n.User != "" || n.Anonymous {
		return n.set.become(r, t, n.User, time.Duration(n.AuthAge))
	}
	if n.AuthAge > 0 && !r.Anonymous {
		r.Principal.AuthTime = r.Now.Add(-time.Duration(n.AuthAge))
	}
	return nil
}

// withSignIns is requests for each class and device that the rules of the route tell apart.
func (n *neverRun) withSignIns(base Request) iter.Seq[Request] {
	return func(yield func(Request) bool) {
		for signedIn := range n.set.otherSignIns(base) {
			for r := range n.requests(*signedIn) {
				if !yield(r) {
					return
				}
			}
		}
	}
}

// signInFound names the class and the device of a request.
func signInFound(who *identity.Identity) (text string) {
	if len(who.ACR) > 0 {
		text += "; the acr is " + strings.Join(who.ACR, " ")
	}
	if who.Device != nil {
		text += "; the device is of " + who.Device.Authority
	}
	return text
}

// requests yields those that are like r, fit the invariant, and come to the route.
func (n *neverRun) requests(r Request) iter.Seq[Request] {
	at := n.route(r.Route)
	if !at.operations.Servers {
		return n.requestsAtHost(r)
	}
	return func(yield func(Request) bool) {
		for _, r.Host = range at.servers {
			for each := range n.requestsAtHost(r) {
				if !yield(each) {
					return
				}
			}
		}
	}
}

// requestsAtHost takes another host only if the route does not get the request at this one.
func (n *neverRun) requestsAtHost(r Request) iter.Seq[Request] {
	return func(yield func(Request) bool) {
		at := n.route(r.Route)
		paths, methods := at.paths, n.methods(r)
		if paths == nil {
			paths = slices.Compact([]string{r.Path, at.Path})
		}
		tools, accounts := at.tools, at.accounts
		if tools == nil {
			tools = []string{r.Operation.Tool}
		}
		if accounts == nil {
			accounts = []string{r.Operation.Account}
		} else if at.OwnAccount != nil {
			if own := at.OwnAccount(&r.Principal); own != "" {
				accounts = slices.Concat(accounts, at.fitting(n.Account, needAccount, []string{own}))
			}
		}
		for _, r.Path = range paths {
			if !n.findHost(at.site, &r) {
				continue
			}
			for _, r.Method = range methods {
				if !n.takesMethod(at.site, &r) {
					continue
				}
				for _, r.Operation.Tool = range tools {
					for _, r.Operation.Account = range accounts {
						if !yield(r) {
							return
						}
					}
				}
			}
		}
	}
}

// findHost gives the request a host at which the route gets its path, if there is one.
func (n *neverRun) findHost(at *site, r *Request) bool {
	for _, host := range append([]string{r.Host}, at.hostNames()...) {
		why := at.Address(host, r.Path).Why
		if why == "" {
			r.Host = host
			return true
		}
		n.missed = "at route " + r.Route + ", " + why
	}
	return false
}

func (n *neverRun) takesMethod(at *site, r *Request) bool {
	why := at.Method(r.Method, r.Path).Why
	if n.Tool != "" && r.Method != http.MethodPost {
		why = "each call of a tool is a POST"
	}
	if why != "" {
		n.missed = "at route " + r.Route + ", " + why
	}
	return why == ""
}

// methods returns those of the invariant. CONNECT opens a connection to a TCP application.
func (n Never) methods(r Request) (methods []string) {
	switch {
	case len(n.Methods) == 0 && n.Tool != "":
		return []string{http.MethodPost}
	case len(n.Methods) == 0:
		return []string{http.MethodConnect, r.Method}
	}
	for _, m := range n.Methods {
		switch m {
		case "read":
			methods = append(methods, "GET", "HEAD", "OPTIONS")
		case "write":
			methods = append(methods, http.MethodConnect, "POST", "PUT", "PATCH", "DELETE", "OTHER")
		default:
			methods = append(methods, m)
		}
	}
	return methods
}

// route finds the values that fit the invariant at a route: its own, and all that the rules distinguish.
func (n *neverRun) route(name string) *neverRoute {
	if n.routes[name] != nil {
		return n.routes[name]
	}
	at := &neverRoute{site: n.set.siteOf(name)}
	n.routes[name] = at
	if path, withBelow := n.path(); withBelow {
		own := []string{path, cmp.Or(strings.TrimSuffix(path, "/"), "/"), path + unnamed, at.Path}
		for _, named := range at.named(needPath|needUnder, path) {
			own = append(own, named, strings.TrimSuffix(named, "/")+"/"+unnamed)
		}
		at.paths = slices.DeleteFunc(own, func(p string) bool { return checkPath(p) != "" || !below(p, path) })
	} else if path != "" {
		at.paths = []string{path}
	}
	if n.Tool != "" {
		at.tools = slices.DeleteFunc(at.fitting(n.Tool, needTool, nil), notATool)
	}
	if n.Account != "" {
		at.accounts = at.fitting(n.Account, needAccount, at.Accounts)
	}
	if at.operations.Servers {
		at.servers = at.fittingServers(cmp.Or(n.Server, "*"))
		if len(at.servers) == 0 {
			n.missed = fmt.Sprintf("route %s has no server %.80q", name, n.Server)
		}
	}
	return at
}

// fitting returns the names that fit a name or a prefix, and is never nil. It takes them from all, unless
// that is nil.
func (at *site) fitting(name string, reads needs, all []string) []string {
	head, isPrefix := strings.CutSuffix(name, "*")
	switch {
	case all != nil:
	case isPrefix:
		all = append(at.named(reads, head), head+unnamed, head)
	default:
		all = []string{name}
	}
	return slices.DeleteFunc(append([]string{}, all...), func(have string) bool {
		return have != name && !(isPrefix && strings.HasPrefix(have, head))
	})
}

// named returns the texts that the rules of a route compare with an attribute, and texts that fit their
// patterns. Some of these begin with head.
func (at *site) named(reads needs, head string) (texts []string) {
	for _, r := range at.rules() {
		if r.needs&reads == 0 {
			continue
		}
		for t := range formulaOf(r).terms() {
			if t.reads&reads == 0 {
				continue
			}
			for _, p := range t.patterns {
				before, after, _ := strings.Cut(p, wildcard)
				if strings.HasPrefix(head, before) {
					before = head
				}
				for _, filler := range []string{unnamed, ""} {
					texts = append(texts, before+strings.ReplaceAll(wildcard+after, wildcard, filler))
				}
			}
			texts = append(texts, literals(ast.ConditionType{Body: t.written})...)
		}
	}
	return texts
}
