package repocheck_test

import (
	"go/ast"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/fstest"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	verifierPackage = "audit/verify"
	proto           = "proto/iapmesh/v1"
)

var (
	// verifierClients are the only RPC clients that the verifier may accept. The first two fetch untrusted
	// evidence from aggregators, and the last reads from the leader.
	verifierClients = []string{"AuditServiceClient", "AuditIndexServiceClient", "AuditLossServiceClient"}

	// callingNames matches, for each package, the names that code can use to reach another program. The
	// generated API has messages and clients in one package, so a rule about imports alone would not be
	// enough.
	callingNames = map[string]*regexp.Regexp{
		module + "/" + proto:     regexp.MustCompile(`Service\w*(Client|Server)$`),
		"google.golang.org/grpc": regexp.MustCompile(`^(Dial|NewClient|ClientConn|Invoke)`),
		"crypto/tls":             regexp.MustCompile(`^Dial`),
		"net":                    regexp.MustCompile(`^Dial`),
		"net/http":               regexp.MustCompile(`(Client|Transport)$|^(Get|Head|Post|PostForm)$`),
		"os/exec":                regexp.MustCompile(`^Command`),
	}
)

// checkVerifier keeps the verifier, and every package of this module that it reaches, independent of
// aggregators.
func checkVerifier(t tree) []string {
	if t[verifierPackage] == nil {
		return []string{verifierPackage + ": the verifier has moved: update verifierPackage"}
	}

	var findings []string
	reached := []string{verifierPackage}
	for i := 0; i < len(reached); i++ {
		for _, target := range t.importsOf(reached[i]) {
			if strings.HasPrefix(target, "audit/") {
				findings = append(findings, reached[i]+": the verifier must not depend on "+target)
			} else if !slices.Contains(reached, target) {
				reached = append(reached, target)
			}
		}

		for _, src := range t[reached[i]] {
			if !src.test && !src.generated {
				findings = append(findings, outgoingCalls(src)...)
			}
		}
	}
	return findings
}

// outgoingCalls reports where a file opens a connection, or uses an RPC client that the verifier may not use.
func outgoingCalls(src source) (findings []string) {
	forbidden := map[string]*regexp.Regexp{}
	for _, imp := range src.file.Imports {
		pkg, _ := strconv.Unquote(imp.Path.Value)
		name := importName(src.file, pkg)
		if imp.Name == nil && pkg == path.Join(module, proto) {
			name = "iapmeshv1"
		}
		forbidden[name] = callingNames[pkg]
	}

	for node := range ast.Preorder(src.file) {
		selector, ok := node.(*ast.SelectorExpr)
		if !ok || slices.Contains(verifierClients, selector.Sel.Name) {
			continue
		}
		pkg, ok := selector.X.(*ast.Ident)
		if ok && forbidden[pkg.Name] != nil && forbidden[pkg.Name].MatchString(selector.Sel.Name) {
			findings = append(findings, src.at(node.Pos())+": the verifier must not reach "+selector.Sel.Name)
		}
	}
	return findings
}

func TestCheckVerifierDetectsDependenciesOnAggregators(t *testing.T) {
	t.Parallel()
	const api = `import "` + module + "/" + proto + `"; `
	for code, want := range map[string]int{
		`import "` + module + `/audit"`:                          0,
		`import "` + module + `/audit/collect"`:                  1,
		`import "` + module + `/audit/internal/pack"`:            1,
		api + `var _ iapmeshv1.AuditServiceClient`:               0,
		api + `var _ iapmeshv1.AuditServiceServer`:               1,
		api + `var _ iapmeshv1.AuditIngestServiceClient`:         1,
		api + `var _ = iapmeshv1.NewAuditServiceClient`:          1,
		`import g "google.golang.org/grpc"; var _ = g.NewClient`: 1,
		`import "net"; var _ net.Dialer`:                         1,
	} {
		for _, dir := range []string{verifierPackage, "internal/indirect"} {
			files := must.Get(readTree(fstest.MapFS{
				verifierPackage + "/a.go": importing("internal/direct"),
				"internal/direct/a.go":    importing("internal/indirect"),
				dir + "/b.go":             {Data: []byte("package p; " + code)},
			}))

			if got := checkVerifier(files); len(got) != want {
				t.Errorf("findings for %s in %s = %q, want %d", code, dir, got, want)
			}
		}
	}
}
