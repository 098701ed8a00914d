package repocheck_test

import (
	"fmt"
	"go/ast"
	"go/token"
	"go/types"
	"maps"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	wordingPackage = "internal/diag/wording"
	providerModule = "cmd/terraform-provider-iapmesh"
)

// matchException allows one function to match message texts. The count prevents new matches from hiding
// behind the exception.
type matchException struct {
	file, function string
	count          int
	reason         string
}

var matchExceptions = []matchException{
	// Messages from third-party code that offers no error type or code.
	{"cluster/etcdstore/failover.go", "explanation", 1, "a connection error, which gRPC flattens to text"},
	{"cmd/iapmesh/internal/cli/errors.go", "RefusesProfile", 1, "a TLS alert, which gRPC flattens to text"},
	{"cmd/iapmesh/internal/cli/errors.go", "Remedy", 1, "an expired certificate, which gRPC flattens to text"},
	{"cmd/iapmesh/internal/hostcmd/setupjoin.go", "explainDryRun", 1, "a TLS alert"},
	{"cmd/iapmesh/internal/kubesecret/kubesecret.go", "do", 1, "Kubernetes status reasons"},
	{"cluster/profile/dial.go", "Error", 2, "gRPC's wrapping of dial errors"},
	{"cluster/profile/session.go", "unknownSession", 1, "a TLS alert, which gRPC flattens to text"},
	{"internal/text/strictyaml/parse.go", "explain", 10, "the YAML parser's errors"},
	{"keyring/kms/errors.go", "scrub", 1, "removes secrets from a cloud SDK's errors"},
	{"node/connections/mesh.go", "whyUnanswered", 1, "shortens a dial error"},
	{"node/doctor/upstreams.go", "causeOf", 1, "removes the local address from a network error"},
	{"cluster/fleet/fanout/fanout.go", "Explain", 3, "gRPC's dial errors"},
	{"node/proxy/gateway/postgres/probe.go", "isAboutDatabase", 2, "PostgreSQL's errors"},
	{"node/proxy/gateway/postgres/probe.go", "risk", 1, "PgBouncer's errors"},
	{"node/proxy/gateway/ssh/login.go", "isRefusal", 1, "errors of x/crypto/ssh"},
	{"node/proxy/gateway/ssh/probe.go", "Probe", 1, "errors of x/crypto/ssh"},
	{"node/proxy/gateway/ssh/ssh.go", "unexpectedClose", 1, "errors of x/crypto/ssh"},
	{"node/signin/idpclient/diagnose.go", "errorText", 1, "rewords Go's timeout error"},
	{"node/signin/idpclient/github.go", "gitHubError", 2, "GitHub's errors"},
	{"node/control/grants/webhook/response.go", "receiverText", 1, "a webhook receiver's response"},
	{"keyring/secretstore/secretstore.go", "redact", 1, "removes secrets from a secret store's errors"},
	{"policy/lint.go", "explain", 2, "Cedar's errors"},

	// The reasons in the audit records of earlier releases.
	{"audit/complete.go", "callerInReason", 2, "a refused token's service or key"},
	{"audit/complete.go", "causeInReason", 2, "the cause of a denial"},
	{"audit/complete.go", "saysGroupsUnknown", 1, "a denial of a user whose groups were unknown"},

	// Data that only looks like a message.
	{"audit/collect/filter.go", "textAsURL", 1, "the text that a user searches for"},
	{"cmd/iapmesh/internal/admincmd/doctor.go", "checkStatus", 1, "a command line"},
	{"audit/auditfacts/lacks.go", "countMayRepeat", 1, "the code under which refusals are counted"},
	{"audit/replay/text.go", "Add", 1, "recorded terminal output"},
	{"internal/text/spelling/doubt.go", "listsSeveral", 3, "a name in a policy"},
	{"internal/text/spelling/doubt.go", "oddity", 4, "a name in a policy"},
	{"node/console/internal/auditpages/recordingsearch.go", "addLine", 1, "recorded terminal output"},
	{"node/console/internal/auditpages/recordingsearch.go", "highlight", 1, "recorded terminal output"},
	{"node/console/internal/configpages/form.go", "fieldOf", 1, "a field's path, which is shown as its label"},
	{"node/resource/routetext/requirement.go", "InWords", 1, "Cedar source"},
	{"node/resource/routetext/requirement.go", "parseCondition", 1, "Cedar source"},
	{"node/resource/requirement.go", "RouteOfRequirement", 1, "Cedar source"},
	{"node/signin/idpevents/scim.go", "parseSCIMFilter", 1, "a SCIM filter"},
	{"node/resource/groups.go", "checkSplit", 1, "a group name"},
	{"cmd/internal/userclient/connect.go", "closeError", 1, "a code in a WebSocket close frame"},
	{"audit/auditread/coverage.go", "unrecordedByOldControlNodes", 1, "the text that a user searches for"},
	{"node/resource/headersecret/hide.go", "IsPlaceholder", 3, "a placeholder in a user's file"},
}

// reasonCodes are released constants that look like messages but serve as codes: nodes store or send exactly
// these values. Code may compare a whole reason with them, but may not search for them. Do not add more.
var reasonCodes = []string{
	"keyname.Excluded", "keyring.ReasonLeaveAfter", "keyring.ReasonLeftBehind", "keyring.ReasonReturned",
	"keyring.ReasonReturnedLate", "keyring.ReasonUnconfirmed", "keyring.reasonLifted", "provision.reasonUnproved",
	"report.ReasonRestored", "report.ReasonUnknownNode", "resource.NoSuchServer", "tunnel.ServerReset",
}

var (
	// messageField matches the fields and methods that return a human-readable message.
	messageField = regexp.MustCompile(`^(Get)?(Error|Message|Text|Reason|Cause|Command|Warnings|Problems?)$`)
	// searchFunction matches the functions of strings, bytes and slices that look for their second argument.
	searchFunction = regexp.MustCompile(
		`^(Contains|Count|EqualFold|(Last)?Index|Cut|(Has|Cut|Trim)(Prefix|Suffix)|Split\w*|Replace(All)?)$`)
	regexpMethod = regexp.MustCompile(`^(Match|Find(All)?|ReplaceAll)String`)
	// prose matches two words in a row, which distinguishes a phrase from a code or a keyword.
	prose = regexp.MustCompile(`[a-z][:,;]? [a-z]| [a-z]+ `)
	// separator matches the patterns that split a text into lines or a name into parts, whatever its wording.
	separator = regexp.MustCompile(`^[\n./@]$`)
	// word matches a literal that starts with a letter, and is not a code such as "rate_limited".
	word         = regexp.MustCompile(`^\pL[^_]*$`)
	sentinelText = regexp.MustCompile(`\b[Ee]rr[A-Z]\w*\.Error\(\)$`)
)

// textMatch is an expression that matches a message.
type textMatch struct{ file, function, position, expression string }

// messageScanner finds code that searches a message, compares a message with a constant, or searches any text
// for a phrase. It has no type information, so it recognizes messages by the names of fields and methods, and
// follows them through the variables of one function.
type messageScanner struct {
	src       source
	constants map[string]string // all top-level strings, by PACKAGE.NAME
	locals    map[string]string // the function's variables and constants that hold a known string
	messages  map[string]bool   // the function's variables that hold a message
}

// constant returns the known parts of a string expression.
func (s *messageScanner) constant(expr ast.Expr) string {
	switch e := ast.Unparen(expr).(type) {
	case *ast.BasicLit:
		value, _ := strconv.Unquote(e.Value)
		return value
	case *ast.Ident:
		if value, ok := s.locals[e.Name]; ok {
			return value
		}
		return s.constants[s.src.file.Name.Name+"."+e.Name]
	case *ast.SelectorExpr:
		return s.constants[types.ExprString(e)]
	case *ast.BinaryExpr:
		return s.constant(e.X) + s.constant(e.Y)
	case *ast.CallExpr:
		if method, ok := e.Fun.(*ast.SelectorExpr); ok && method.Sel.Name == "Compiled" { // of a lazy.Regexp
			return s.constant(method.X)
		}
		wrappers := []string{"string", "[]byte", "fmt.Sprintf", "regexp.MustCompile", "lazy.MustCompile"}
		if slices.Contains(wrappers, types.ExprString(e.Fun)) {
			return s.constant(e.Args[0])
		}
	}
	return ""
}

// isMessage reports whether an expression is a message, a part of a message, or a list of messages.
func (s *messageScanner) isMessage(expr ast.Expr) bool {
	switch e := ast.Unparen(expr).(type) {
	case *ast.Ident:
		return s.messages[e.Name]
	case *ast.SelectorExpr:
		return messageField.MatchString(e.Sel.Name)
	case *ast.IndexExpr:
		return s.isMessage(e.X)
	case *ast.SliceExpr:
		return s.isMessage(e.X)
	case *ast.BinaryExpr:
		return e.Op == token.ADD && (s.isMessage(e.X) || s.isMessage(e.Y))
	case *ast.CallExpr:
		name := types.ExprString(e.Fun)
		if strings.HasPrefix(name, "strings.") || name == "string" || name == "[]byte" {
			return s.isMessage(e.Args[0])
		}
		return len(e.Args) == 0 && s.isMessage(e.Fun)
	}
	return false
}

// assign records what a variable holds from here on.
func (s *messageScanner) assign(variable, value ast.Expr) {
	if name, ok := variable.(*ast.Ident); ok {
		s.messages[name.Name] = s.messages[name.Name] || s.isMessage(value)
		s.locals[name.Name] = s.constant(value)
	}
}

// track follows messages and constants into variables.
func (s *messageScanner) track(node ast.Node) {
	switch n := node.(type) {
	case *ast.AssignStmt:
		for i, variable := range n.Lhs {
			s.assign(variable, n.Rhs[min(i, len(n.Rhs)-1)])
		}
	case *ast.ValueSpec:
		for i, value := range n.Values {
			s.assign(n.Names[i], value)
		}
	case *ast.RangeStmt:
		s.assign(n.Value, n.X)
	case *ast.CallExpr: // such as slices.ContainsFunc(warnings, func(w string) bool { ... })
		if len(n.Args) != 2 {
			return
		}
		if callback, ok := n.Args[1].(*ast.FuncLit); ok {
			for _, parameter := range callback.Type.Params.List {
				for _, name := range parameter.Names {
					s.assign(name, n.Args[0])
				}
			}
		}
	}
}

// compares reports whether a == b tests the wording of the message a. A named constant without a space
// counts as a code, not as wording.
func (s *messageScanner) compares(a, b ast.Expr) bool {
	name := types.ExprString(b)
	if !s.isMessage(a) || slices.Contains(reasonCodes, name) || slices.Contains(reasonCodes, s.src.file.Name.Name+"."+name) {
		return false
	}

	_, literal := b.(*ast.BasicLit)
	value := s.constant(b)
	return strings.Contains(value, " ") || literal && word.MatchString(value) || sentinelText.MatchString(name)
}

// searches reports whether a call searches a message, or searches for a phrase.
func (s *messageScanner) searches(call *ast.CallExpr) bool {
	function, ok := call.Fun.(*ast.SelectorExpr)
	if !ok || len(call.Args) == 0 {
		return false
	}

	pkg, name := types.ExprString(function.X), function.Sel.Name
	switch {
	case regexpMethod.MatchString(name):
		return slices.ContainsFunc(call.Args, s.isMessage) || prose.MatchString(s.constant(function.X))
	case len(call.Args) < 2:
		return false
	case pkg == "slices" && searchFunction.MatchString(name):
		return s.compares(call.Args[0], call.Args[1])
	case (pkg == "strings" || pkg == "bytes") && searchFunction.MatchString(name), name == "Sscanf":
		pattern := s.constant(call.Args[1])
		layout := separator.MatchString(pattern) || name == "TrimSuffix" && (pattern == ": " || pattern == "; ")
		return s.isMessage(call.Args[0]) && !layout || pkg != "bytes" && prose.MatchString(pattern)
	}
	return false
}

// match returns the expression with which a node matches a message, or nil.
func (s *messageScanner) match(node ast.Node) ast.Expr {
	switch n := node.(type) {
	case *ast.CallExpr:
		if s.searches(n) {
			return n
		}
	case *ast.BinaryExpr:
		if (n.Op == token.EQL || n.Op == token.NEQ) && (s.compares(n.X, n.Y) || s.compares(n.Y, n.X)) {
			return n
		}
	case *ast.SwitchStmt:
		s.track(n.Init)
		for _, clause := range n.Body.List {
			for _, value := range clause.(*ast.CaseClause).List {
				if s.compares(n.Tag, value) {
					return value
				}
			}
		}
	}
	return nil
}

// scan returns the matches in one top-level declaration.
func (s *messageScanner) scan(decl ast.Decl) []textMatch {
	s.locals, s.messages = map[string]string{}, map[string]bool{}
	function := ""
	if f, ok := decl.(*ast.FuncDecl); ok {
		function = f.Name.Name
	}

	var found []textMatch
	ast.Inspect(decl, func(node ast.Node) bool {
		s.track(node)
		if expr := s.match(node); expr != nil {
			found = append(found, textMatch{s.src.path, function, s.src.at(expr.Pos()), types.ExprString(expr)})
		}
		return true
	})
	return found
}

// topLevelStrings returns the values of string constants and regular expressions, by PACKAGE.NAME.
func topLevelStrings(t tree) map[string]string {
	constants := map[string]string{}
	for range 2 { // a constant may refer to a later constant
		for src := range t.all {
			scanner := messageScanner{src: src, constants: constants}
			for _, decl := range src.file.Decls {
				if _, ok := decl.(*ast.GenDecl); !ok {
					continue
				}
				scanner.scan(decl)
				for name, value := range scanner.locals {
					constants[src.file.Name.Name+"."+name] = value
				}
			}
		}
	}
	return constants
}

// checkMessageMatching reports code that matches messages, and exceptions that are no longer needed.
func checkMessageMatching(t tree, exceptions []matchException) []string {
	var found []textMatch
	constants := topLevelStrings(t)
	for src := range t.all {
		if src.dir == wordingPackage {
			continue
		}
		scanner := messageScanner{src: src, constants: constants}
		for _, decl := range src.file.Decls {
			found = append(found, scanner.scan(decl)...)
		}
	}

	var findings []string
	for _, e := range exceptions {
		before := len(found)
		found = slices.DeleteFunc(found, func(m textMatch) bool { return m.file == e.file && m.function == e.function })
		if count := before - len(found); count != e.count {
			findings = append(findings, fmt.Sprintf("%s: %s has %d matches, but matchExceptions lists %d (%s)",
				e.file, e.function, count, e.count, e.reason))
		}
	}
	for _, m := range found {
		findings = append(findings, fmt.Sprintf("%s: %s matches a message: %s", m.position, m.function, m.expression))
	}
	return findings
}

// readProduct returns the product's source, including its nested modules. It leaves out generated code,
// tests, and the packages that support tests.
func readProduct(t *testing.T) tree {
	t.Helper()
	product := must.Get(readTree(repo))
	maps.Copy(product, readModule(providerModule))
	maps.Copy(product, readModule(ingressModule))

	layers := must.Get(readLayers(repo))
	maps.DeleteFunc(product, func(dir string, _ []source) bool {
		return slices.Contains([]string{"e2e", "integration", "docs", "testkit"}, layers.folderOf(dir))
	})
	for dir, files := range product {
		product[dir] = slices.DeleteFunc(files, func(src source) bool { return src.test || src.generated })
	}
	return product
}

func TestProductCodeDoesNotBranchOnItsOwnMessageText(t *testing.T) {
	t.Parallel()
	product := readProduct(t)
	constants := topLevelStrings(product)
	for _, name := range reasonCodes {
		if constants[name] == "" {
			t.Errorf("%s no longer exists: remove it from reasonCodes", name)
		}
	}

	if findings := checkMessageMatching(product, matchExceptions); len(findings) > 0 {
		t.Errorf("%s\n\nUse a code from internal/diag or a typed error. Match stored sentences in %s, "+
			"and list the texts of third parties in matchExceptions.", strings.Join(findings, "\n"), wordingPackage)
	}
}

func TestCheckMessageMatchingDetectsViolations(t *testing.T) {
	t.Parallel()
	check := func(file, body string, exceptions ...matchException) []string {
		return checkMessageMatching(must.Get(readTree(fstest.MapFS{
			file:         {Data: []byte("package p\nfunc f() {\n" + body + "\n}\nconst gone = other.Gone")},
			"other/a.go": {Data: []byte(`package other; const Gone, Code = "is gone", "gone"`)},
		})), exceptions)
	}

	for body, want := range map[string]int{
		`strings.Contains(err.Error(), "leader")`:                                             1,
		`strings.HasPrefix(status.Convert(err).Message(), "join: ")`:                          1,
		`strings.Contains(check.GetText(), route.URL)`:                                        1,
		`text := strings.ToLower(w.Command); strings.Cut(text, ": ")`:                         1,
		`for _, w := range r.Warnings { strings.HasSuffix(w, name) }`:                         1,
		`slices.ContainsFunc(r.Warnings, func(w string) bool { return w == "proven" })`:       1,
		`pattern.FindStringSubmatch(record.Reason)`:                                           1,
		`p := lazy.MustCompile("ended by (.*)"); p.Compiled().FindString(unknown)`:            1,
		`pattern := regexp.MustCompile("ended by (.*)"); pattern.FindStringSubmatch(unknown)`: 1,
		`fmt.Sscanf(record.Reason, format, &n)`:                                               1,
		`strings.Contains(unknown, gone)`:                                                     1,
		`_ = finding.Text == ErrLost.Error()`:                                                 1,
		`_ = other.Gone != record.Reason`:                                                     1,
		`const local = "shut down"; _ = record.Cause == local`:                                1,
		`switch text := err.Error(); text { case "", gone: }`:                                 1,

		`_ = record.Reason == ""`:              0,
		`_ = record.Cause == other.Code`:       0,
		`_ = a.Text == b.Text`:                 0,
		`strings.Split(err.Error(), "\n")`:     0,
		`strings.CutPrefix(header, "Bearer ")`: 0,
	} {
		if got := check("p/a.go", body); len(got) != want {
			t.Errorf("findings for %s = %q, want %d", body, got, want)
		}
	}

	const matching = `strings.Contains(err.Error(), "tls: ")`
	exception := matchException{"p/a.go", "f", 1, "crypto/tls"}
	if got := slices.Concat(check(wordingPackage+"/a.go", matching), check("p/a.go", matching, exception)); len(got) > 0 {
		t.Errorf("findings for allowed matches = %q, want none", got)
	}
	for _, body := range []string{"", matching + ";" + matching} {
		if got := check("p/a.go", body, exception); len(got) != 1 {
			t.Errorf("findings for the body %q with an outdated exception = %q, want one", body, got)
		}
	}
}
