package proxy

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// Whoever adds an answer must decide whether a neighbor could serve the request instead.
func TestEveryAnswerSaysWhetherItIsTheNodesOwn(t *testing.T) {
	t.Parallel()
	want := map[string]string{}
	for own, names := range map[string]string{
		"ownOnNode": "notReady notUnderstood secondProcess notRecorded",
		"ownOnRoute": "stale keyUnknown cannotAssert noSecret noGateway ended renewalUnavailable " +
			"signInDuringOutage",
		"ownIfBehind": "unknownHost notFound tcpOnly noSuchServer",
		"notOwn": "badRequest badMethod slowBody badCall needsWebSocket oldClient notForDevices " + // the request
			"notForPages otherRegion loopDetected reposted notReposted mcpSession " +
			"signInNeeded sessionOver sessionEnded tokenInvalid signInOutside notInFrames " + // the credential
			"denied otherSpelling otherPage otherProvider noUsername choosesUser " + // the policies
			"overloaded uploadShed tooManyForms tooManyConnections tooManyBytes rateLimited " + // the load
			"gatewayTimeout deadlineExceeded loginRefused " + // the application
			"restored " + // the whole mesh
			"notHere badGateway siteOffline", // these set elsewhere, and fail over like a failed connection
	} {
		for name := range strings.FieldsSeq(names) {
			want[name] = own
		}
	}

	for name, got := range predefinedAnswers(t) {
		if got != want[name] {
			t.Errorf("the answer %s is %s, want %q: decide whether it is the node's own, and list it here",
				name, got, want[name])
		}
		delete(want, name)
	}
	for name := range want {
		t.Errorf("the answer %s is listed, but does not exist", name)
	}
}

// predefinedAnswers returns the source text of the own field of each variable that is declared as an answer.
func predefinedAnswers(t *testing.T) map[string]string {
	t.Helper()
	found := map[string]string{}
	for _, path := range must.Get(filepath.Glob("*.go")) {
		if strings.HasSuffix(path, "_test.go") {
			continue
		}

		for node := range ast.Preorder(must.Get(parser.ParseFile(token.NewFileSet(), path, nil, 0))) {
			spec, ok := node.(*ast.ValueSpec)
			if !ok || len(spec.Values) != 1 {
				continue
			}
			literal, ok := spec.Values[0].(*ast.CompositeLit)
			if !ok || identName(literal.Type) != "answer" {
				continue
			}

			found[spec.Names[0].Name] = "notOwn"
			for _, element := range literal.Elts {
				if field := element.(*ast.KeyValueExpr); identName(field.Key) == "own" {
					found[spec.Names[0].Name] = identName(field.Value)
				}
			}
		}
	}
	return found
}

func identName(e ast.Expr) string {
	if ident, ok := e.(*ast.Ident); ok {
		return ident.Name
	}
	return ""
}
