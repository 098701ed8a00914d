package main

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/testkit/must"
)

var (
	exampleBlock  = regexp.MustCompile("(?ms)^ *```(?:sh|bash|console)\n.*?^ *```$|^Examples:\n\n```text\n.*?^```$|`iapmesh [^`\n]+`")
	exampleLine   = regexp.MustCompile("(?m)(?:^ *|[`(]|[$|&] |sudo )iapmesh ([a-z][^`\n|#;&)]*)")
	quotedExample = regexp.MustCompile(`"[^"]*"?|'[^']*'?|\$\(.*| -- .*`)
)

// checkExample returns an error if a command line uses a command, type or flag that is unknown or not the
// current spelling.
func checkExample(root *cobra.Command, line string) error {
	cmd, rest, _ := root.Find(cli.SplitTypeName(root, strings.Fields(quotedExample.ReplaceAllString(line, " X"))))
	hasWord := len(rest) > 0 && rest[0][0] >= 'a' && rest[0][0] <= 'z'
	isType := func(o admincmd.ObjectType) bool { return slices.Contains(o.Names, rest[0]) }

	switch {
	case cli.IsGroup(cmd) && hasWord:
		return fmt.Errorf("unknown command %q", rest[0])
	case cli.IsGroup(cmd) && cmd.Hidden, cmd.HasParent() && cmd.Parent().Hidden:
		return fmt.Errorf("%q is not the verb-first spelling", cmd.CommandPath())
	case cmd.Name() == "get" && hasWord && !slices.ContainsFunc(admincmd.ObjectTypes(), isType):
		return fmt.Errorf("unknown type %q", rest[0])
	}

	cmd.InitDefaultHelpFlag()
	for _, word := range rest {
		flag, _, _ := strings.Cut(word, "=")
		if name, ok := strings.CutPrefix(flag, "--"); ok && name != "" && cmd.Flag(name) == nil {
			return fmt.Errorf("unknown flag %s", flag)
		}
	}
	return nil
}

func TestHelpExamplesUseOnlyValidCommands(t *testing.T) {
	t.Parallel()
	root := newRootCommand(cli.New(nil, nil, nil))
	root.InitDefaultCompletionCmd()
	for _, wrong := range []string{"key rotate k", "revoke thing", "get things", "status --colour"} {
		if checkExample(root, wrong) == nil {
			t.Errorf("checkExample accepted the invalid command %q, want an error", wrong)
		}
	}

	pages, repo := map[string]string{"help": outputOf(t, "manual --markdown")}, os.DirFS("../..")
	for _, pattern := range []string{"*.md", "docs/*.md", "docs/*/*.md", "deploy/*/*/*.md", "deploy/*/*/*/*.md"} {
		for _, name := range must.Get(fs.Glob(repo, pattern)) {
			if !strings.HasPrefix(path.Base(name), "upgrading") { // these pages also run older binaries
				pages[name] = string(must.Get(fs.ReadFile(repo, name)))
			}
		}
	}

	checked := 0
	for name, text := range pages {
		blocks := exampleBlock.FindAllString(strings.ReplaceAll(text, "\\\n", " "), -1)
		for _, m := range exampleLine.FindAllStringSubmatch(strings.Join(blocks, "\n"), -1) {
			checked++
			if err := checkExample(root, m[1]); err != nil {
				t.Errorf("%s: the example \"iapmesh %s\" is invalid: %v", name, m[1], err)
			}
		}
	}
	if checked < 500 {
		t.Errorf("found %d examples, want at least 500: do the patterns still match?", checked)
	}
}
