package main

import (
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/exec"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/previous"
)

var (
	referenceUsage = regexp.MustCompile("(?s)^(iapmesh[a-z -]*)\n\n```text\n(.*?)\n```")
	referenceFlags = regexp.MustCompile("(?ms)^(?:Flags:|## Global flags)\n\n```text\n(.*?)^```")
	referenceFlag  = regexp.MustCompile(`(?m)^  (?:(-\w),|   ) (--[a-z0-9-]+)`)

	// The hosts module calls iapmesh through its functions admin and as_node, the local module through a
	// variable, and systemd by its path.
	scriptCall = regexp.MustCompile(`(?m)(?:^\s*|[({|&;!] *|" |then |as_node |setsid |iapmesh -- |=/usr/bin/)` +
		`(?:iapmesh|admin|"\$NODE_BINARY"(?: --profile \S+)?) ([a-z][^\n|#;&)]*)`)

	// A container of the chart has its command and each flag as an item of the list args.
	chartCommand = regexp.MustCompile(`args:\n +- ([a-z][a-z-]*)\n`)
	chartFlag    = regexp.MustCompile(`(?m)^ *- (--[a-z-]+)`)
)

// Each command and flag in the previous release's command reference must still exist, even if it is hidden,
// and must not require more.
func TestPreviousReleaseCommandsAndFlagsWork(t *testing.T) {
	t.Parallel()
	reference := must.Get(exec.Command(previous.Binary(t), "manual", "--markdown").Output())
	root := newRootCommand(cli.New(nil, nil, nil))
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()

	sections := strings.Split(string(reference), "\n### ")
	was, is := documentedFlags("iapmesh", sections[0]), offeredBy("iapmesh", root)
	for _, section := range sections[1:] {
		usage := referenceUsage.FindStringSubmatch(section)
		name := usage[1]
		maps.Copy(was, documentedFlags(name, section))
		maps.Copy(was, documentedNeeds(name, strings.TrimPrefix(usage[2], name), section))

		if cmd, rest, err := root.Find(strings.Fields(name)[1:]); err == nil && len(rest) == 0 {
			maps.Copy(is, offeredBy(name, cmd))
		}
	}

	if len(was) < 400 {
		t.Errorf("found %d commands and flags, want at least 400: do the patterns still match?", len(was))
	}
	previous.Check(t, previous.Breaks(was, is))
}

// documentedFlags returns the flags that a section of the command reference lists.
func documentedFlags(command, section string) previous.Names {
	names := previous.Names{}
	for _, block := range referenceFlags.FindAllStringSubmatch(section, -1) {
		for _, m := range referenceFlag.FindAllStringSubmatch(block[1], -1) {
			names[previous.Name{Of: command, Item: m[2]}] = false
			if m[1] != "" {
				names[previous.Name{Of: command, Item: m[1]}] = false
			}
		}
	}
	return names
}

// documentedNeeds returns the arguments and required flags in a usage line, such as " NAME --out FILE".
func documentedNeeds(command, usage, section string) previous.Names {
	cmd := &cobra.Command{Use: "command" + strings.TrimSuffix(usage, " [flags]")}
	for _, m := range referenceFlag.FindAllStringSubmatch(section, -1) {
		cmd.Flags().StringP(strings.TrimPrefix(m[2], "--"), strings.TrimPrefix(m[1], "-"), "", "")
	}
	return neededBy(command, cmd)
}

// neededBy returns the command itself, its arguments and its required flags.
func neededBy(command string, cmd *cobra.Command) previous.Names {
	names := previous.Names{{Of: command, Item: "the command"}: false}
	arguments, flags := cli.Needs(cmd)
	for i, argument := range arguments {
		names[previous.Name{Of: command, Item: fmt.Sprint("argument ", i+1)}] = !strings.ContainsAny(argument, "[]")
	}
	for _, f := range flags {
		names[previous.Name{Of: command, Item: "--" + f.Name}] = true
	}
	return names
}

// offeredBy returns everything that a command accepts, including hidden and inherited flags.
func offeredBy(command string, cmd *cobra.Command) previous.Names {
	names := previous.Names{}
	cmd.InitDefaultHelpFlag() // this also merges in the flags of the parent commands
	cmd.Flags().VisitAll(func(f *pflag.Flag) {
		names[previous.Name{Of: command, Item: "--" + f.Name}] = false
		names[previous.Name{Of: command, Item: "-" + f.Shorthand}] = false
	})

	maps.Copy(names, neededBy(command, cmd))
	return names
}

// Users upgrade the package or image before the Terraform modules and the chart, so the commands in those must
// keep working, like the commands in the manual.
func TestPreviousReleaseCommandLinesWork(t *testing.T) {
	t.Parallel()
	source := os.DirFS(previous.Source(t))
	root := newRootCommand(cli.New(nil, nil, nil))
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()

	var breaks []string
	checked := map[string]int{}
	must.Do(t, fs.WalkDir(source, ".", func(name string, _ fs.DirEntry, err error) error {
		for _, line := range commandLinesIn(source, name) {
			checked[path.Ext(name)]++
			if problem := unknownPart(root, line); problem != "" {
				t.Logf("%s: iapmesh %s", name, line)
				breaks = append(breaks, problem)
			}
		}
		return err
	}))

	if checked[".md"] < 400 || checked[".sh"] < 30 || checked[".yaml"] < 2 || checked[".service"] < 2 {
		t.Errorf("command lines by file type = %v, want more: do the patterns still match?", checked)
	}
	slices.Sort(breaks)
	previous.Check(t, slices.Compact(breaks))
}

// commandLinesIn returns the arguments of each call of iapmesh in a user's page or a deployment file.
func commandLinesIn(source fs.FS, name string) (lines []string) {
	read := func() string { return strings.ReplaceAll(string(must.Get(fs.ReadFile(source, name))), "\\\n", " ") }
	top, _, _ := strings.Cut(name, "/")
	extension := path.Ext(name)

	var calls [][]string
	switch {
	case strings.HasPrefix(name, "docs/contributing/"), strings.HasPrefix(name, "docs/decisions/"),
		name == "docs/upgrading-older.md":
	case extension == ".md" && (top == "docs" || top == "deploy" || name == "README.md"):
		calls = exampleLine.FindAllStringSubmatch(strings.Join(exampleBlock.FindAllString(read(), -1), "\n"), -1)
	case top == "deploy" && (extension == ".sh" || extension == ".tf" || extension == ".service"):
		calls = scriptCall.FindAllStringSubmatch(read(), -1)
	case path.Dir(name) == "deploy/helm/iapmesh/templates":
		// The containers share the flags in _helpers.tpl.
		helpers := must.Get(fs.ReadFile(source, path.Join(path.Dir(name), "_helpers.tpl")))
		calls = chartCommand.FindAllStringSubmatch(read(), -1)
		for _, call := range calls {
			for _, flag := range chartFlag.FindAllStringSubmatch(read()+string(helpers), -1) {
				call[1] += " " + flag[1]
			}
		}
	}

	for _, call := range calls {
		lines = append(lines, call[1])
	}
	return lines
}

// unknownPart describes the first command, object type or flag of a command line that does not exist. Unlike
// checkExample, it accepts hidden spellings.
func unknownPart(root *cobra.Command, line string) string {
	words := strings.Fields(quotedExample.ReplaceAllString(line, " X"))
	cmd, rest, _ := root.Find(cli.SplitTypeName(root, words))
	hasWord := len(rest) > 0 && rest[0][0] >= 'a' && rest[0][0] <= 'z'
	isType := func(o admincmd.ObjectType) bool { return slices.Contains(o.Names, rest[0]) }

	if hasWord && (cli.IsGroup(cmd) || cmd.Name() == "get" && !slices.ContainsFunc(admincmd.ObjectTypes(), isType)) {
		return cmd.CommandPath() + " " + rest[0] + ": the command is gone"
	}

	cmd.InitDefaultHelpFlag()
	for _, word := range rest {
		flag, _, _ := strings.Cut(word, "=")
		if name, ok := strings.CutPrefix(flag, "--"); ok && name != "" && cmd.Flag(name) == nil {
			return cmd.CommandPath() + ": " + flag + " is gone"
		}
	}
	return ""
}

func TestUnknownPartsOfCommandLinesAreFound(t *testing.T) {
	t.Parallel()
	root := newRootCommand(cli.New(nil, nil, nil))
	for line, want := range map[string]string{
		"get routes --profile=x": "",
		"revoke thing":           "iapmesh revoke thing: the command is gone",
		"get things":             "iapmesh get things: the command is gone",
		"status --colour":        "iapmesh status: --colour is gone",
	} {
		if got := unknownPart(root, line); got != want {
			t.Errorf("unknownPart(%q) = %q, want %q", line, got, want)
		}
	}
}
