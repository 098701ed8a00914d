package repocheck_test

import (
	"go/scanner"
	"go/token"
	"io/fs"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// widerAdvice matches a message that advises the reader to write a more permissive rule, or to drop a
// condition.
var widerAdvice = regexp.MustCompile(`(anyone|authenticated)(:| =) true|set self_approval|` +
	`(use|name|or) domains (instead|or)|(omit|remove|delete) (the field instead|the deny|the forbid)|` +
	`(on_stale|cross_origin): allow|on_failure: serve|plaintext(:| =) true`)

// widerAdviceExceptions lists the files that may contain such a message, each with the reason why it grants
// no more access than the reader already had or asked for.
var widerAdviceExceptions = map[string]string{
	"audit/spool/metrics.go":                         "it describes a metric",
	"cmd/iapmesh/internal/setup/oauth2proxy/rest.go": "it restores what trusted_ips allowed",
	"cmd/iapmesh/internal/setup/render.go":           "it writes the answer everyone into mesh.yaml",
	"cmd/terraform-provider-iapmesh/configplan.go":   "it warns of such a rule",
	"cmd/terraform-provider-iapmesh/plan.go":         "it warns of such a rule",
}

var onlyForTests = []string{"e2e", "dev", "testkit"}

// This test scans every string in the commands, the nodes and the Terraform provider. The hints that
// names.Suggest computes are tested in node/resource.
func TestNoMessageAdvisesMorePermissiveRule(t *testing.T) {
	t.Parallel()
	found := map[string]bool{}

	err := fs.WalkDir(repo, ".", func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && path != "." && (d.Name()[0] == '.' || slices.Contains(onlyForTests, path)):
			return fs.SkipDir
		case !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") || strings.HasSuffix(path, ".pb.go"):
			return nil
		}

		source, err := fs.ReadFile(repo, path)
		if advice := widerAdvice.FindString(textsIn(source)); advice != "" {
			found[path] = true
			if widerAdviceExceptions[path] == "" {
				t.Errorf("%s: %q suggests a more permissive rule: suggest the narrowest rule, or explain it in widerAdviceExceptions",
					path, advice)
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	for path := range widerAdviceExceptions {
		if !found[path] {
			t.Errorf("%s no longer contains such advice: remove it from widerAdviceExceptions", path)
		}
	}
}

// textsIn returns the string literals of a Go file, one per line. Literals that are concatenated with + are
// joined.
func textsIn(source []byte) string {
	var s scanner.Scanner
	s.Init(token.NewFileSet().AddFile("", -1, len(source)), source, nil, 0)

	var texts strings.Builder
	for before := token.ILLEGAL; before != token.EOF; {
		_, kind, literal := s.Scan()
		if kind == token.STRING {
			if before != token.ADD {
				texts.WriteByte('\n')
			}
			texts.WriteString(literal[1 : len(literal)-1])
		}
		before = kind
	}
	return texts.String()
}
