package main

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/admincmd"
	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/cli"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/policy"
)

// readRelease01List returns the lines of a list in testdata that describes the interface of release 0.1.
func readRelease01List(t *testing.T, name string) []string {
	t.Helper()
	data, err := os.ReadFile(filepath.Join("../../internal/release/compat/testdata/0.1", name))
	if err != nil {
		t.Fatal(err)
	}
	return slices.DeleteFunc(strings.Split(strings.TrimSpace(string(data)), "\n"),
		func(line string) bool { return line[0] == '#' })
}

// parseCommandLine runs a command line up to the point where its command would start working. It returns
// the arguments that the command receives, as a current command line with sorted flags. It also returns
// standard error, including any error message.
func parseCommandLine(t *testing.T, args ...string) (got, stderr string) {
	t.Helper()
	var out, errs bytes.Buffer
	c := cli.New(nil, &out, &errs)
	root := newRootCommand(c)

	var stub func(*cobra.Command)
	stub = func(cmd *cobra.Command) {
		for _, sub := range cmd.Commands() {
			stub(sub)
		}
		if cli.IsGroup(cmd) {
			return
		}
		cmd.RunE = func(cmd *cobra.Command, args []string) error {
			words := append(strings.Fields(cmd.CommandPath())[1:], args...)
			cmd.Flags().Visit(func(f *pflag.Flag) {
				if !f.Hidden {
					words = append(words, "--"+f.Name+"="+f.Value.String())
				}
			})
			got = strings.Join(words, " ")
			return nil
		}
	}

	stub(root)
	root.SetOut(io.Discard)
	cmd := root
	args, err := acceptOldNames(c, root, cli.SplitTypeName(root, args))
	if err == nil {
		root.SetArgs(args)
		cmd, err = root.ExecuteContextC(t.Context())
	}

	c.Report(t.Context(), cmd, err)
	if out.Len() > 0 {
		t.Errorf("iapmesh %v printed %q to standard output, want nothing", args, out.String())
	}
	return got, errs.String()
}

func TestEachReleasedCommandWorksOrNamesItsReplacement(t *testing.T) {
	t.Parallel()
	commands, flags := compat.Commands(), compat.Flags()
	used := map[string]bool{}
	for _, line := range readRelease01List(t, "commands.txt") {
		parts := strings.Split(line, "|")
		name := strings.TrimSpace(parts[0])
		for _, flag := range append(strings.Fields(parts[2]), "") {
			typed := slices.Concat(strings.Fields(parts[1]), strings.Fields(flag))
			args, want := strings.Fields(name), []string(nil) // want holds a pattern for each line of standard error
			removed := ""
			if i := slices.IndexFunc(commands, func(c compat.Command) bool { return c.Old == name }); i >= 0 &&
				(name != "node" || flag != "") {
				used[name], removed = true, commands[i].Instead
				want = append(want, "hint: iapmesh "+name+`: .*"iapmesh `+commands[i].New+`"`)
			}

			for _, word := range typed {
				word, whole := strings.CutSuffix(word, "!")
				words := []string{word}
				if !whole {
					words = strings.SplitN(word, "=", 2)
				}
				args = append(args, words...)
				for _, f := range flags {
					if f.Old == words[0] && (f.Command == name || f.Command == "") && removed == "" {
						used[f.Command+f.Old], removed = true, f.Instead
						want = append(want, "hint: "+f.Old+": .* use "+f.New)
					}
				}
			}

			if name == compat.ControlRemove || name == compat.SealShow {
				args = append(args, "--timeout=0") // makes the command fail after parsing, before it does any work
				want = append(want, "error: .*--timeout 0s", "Run ")
			}

			_, stderr := parseCommandLine(t, args...)
			switch {
			case removed != "":
				if !strings.Contains(stderr, "was removed\nInstead: "+removed) {
					t.Errorf("iapmesh %v printed %s, want it to name the replacement of the removed command or flag", args, stderr)
				}
			case !regexp.MustCompile(`^` + strings.Join(append(want, ""), `.*\n`) + `$`).MatchString(stderr):
				t.Errorf("iapmesh %v: standard error is %q, want the lines %q", args, stderr, want)
			}
		}
	}

	if want := len(commands) + len(flags); len(used) != want {
		t.Errorf("the compat tables have %d rows, want each to match a name of release 0.1; matched: %v", want, used)
	}
}

func TestOldCommandLinesKeepTheirMeaning(t *testing.T) {
	t.Parallel()
	for old, want := range map[string]string{
		"node --config /etc/iapmesh/node.yaml":  "run --config=/etc/iapmesh/node.yaml",
		"--profile node -o json key list":       "get keys --output=json --profile=node",
		"key --timeout 1s show list":            "describe key list --timeout=1s",
		"nodes release px-1":                    "quarantine node px-1 --reason=released --undo=true",
		"nodes release px-1 --reason --to":      "quarantine node px-1 --reason=--to --undo=true",
		"nodes rebind px-1 --to k --reason r":   "rebind node px-1 --reason=r --to=k",
		"revoke node px-1 --dry-run --wait=all": "revoke node px-1 --dry-run=true --wait=true",
		"audit tail":                            "query audit --limit=20",
		"audit tail -Fn 5":                      "query audit --follow=true --limit=5",
		"audit tail --lines 7":                  "query audit --limit=7",
		"audit query --from 2h --to 1h":         "audit query --limit=0 --since=2h --until=1h",
		"audit query --from 2h --limit 3":       "audit query --limit=3 --since=2h",
		"audit query --user --from":             "audit query --user=--from",
		"snapshot inspect --seal file:///k s":   "check --seal=[file:///k] --snapshot=s",
		"snapshot restore --found=false s":      "snapshot restore s --new-mesh=false",
		"snapshot restore --found s":            "snapshot restore s --new-mesh=true",
		"revocations lift user okta/ana":        "delete revocation okta/ana",
		"key inspect --file -":                  "check --key-file=-",
		// Current commands that begin with the same words.
		"node quarantine px-1 --reason r": "node quarantine px-1 --reason=r",
		"dev --data-dir hosts":            "dev --data-dir=hosts",
		// For these lines, no command may run.
		"node": "", "node --profile p": "", "node revok px-1 --reason r": "",
		"revocations lift session okta/ana": "", "revocations lift user 0123": "", "revocations lift node px-1": "",
		"key issue --selector a --routes b": "", "audit tail --lines 1 -n 2": "",
		"audit query --since 1h --from 2h": "",
		"snapshot inspect a --snapshot b":  "", "snapshot inspect a b": "", "apply -f m --wait=some": "",
	} {
		if got, stderr := parseCommandLine(t, strings.Fields(old)...); got != want {
			t.Errorf("iapmesh %s\n got: %q\nwant: %q\n%s", old, got, want, stderr)
		}
	}
}

func TestHelpAndCompletionOmitOldNames(t *testing.T) {
	t.Parallel()
	show := func(args ...string) string {
		var out bytes.Buffer
		if status := run(t.Context(), args, nil, &out, io.Discard); status != 0 {
			t.Errorf("iapmesh %v: exit status = %d, want 0", args, status)
		}
		return out.String()
	}

	manual := strings.ReplaceAll(show("manual"), `\-`, "-")
	for _, c := range compat.Commands() {
		words := strings.Fields(c.Old)
		if c.Old == "node" {
			continue
		}
		if strings.Contains(manual, "iapmesh "+c.Old+" ") || strings.Contains(manual, "iapmesh "+c.Old+"\n") {
			t.Errorf("the manual mentions the old command %q, want it omitted", c.Old)
		}
		offered := show(slices.Concat([]string{"__complete"}, words[:len(words)-1], []string{""})...)
		if strings.Contains("\n"+offered, "\n"+words[len(words)-1]+"\t") {
			t.Errorf("completion offers the old command %q, want it omitted", c.Old)
		}
	}

	for _, f := range compat.Flags() {
		if f.Command != "" && strings.Contains(show(append(strings.Fields(f.Command), "--help")...), " "+f.Old+" ") {
			t.Errorf("the help of %q mentions the old flag %s, want it omitted", f.Command, f.Old)
		}
	}
}

func TestMigrationAdviceNamesExistingCommands(t *testing.T) {
	t.Parallel()
	var advice string
	for _, c := range compat.Commands() {
		advice += c.Instead + "\n"
	}
	for _, f := range compat.Flags() {
		advice += f.Instead + "\n"
	}
	for _, f := range compat.Fields() {
		advice += f.Instead + "\n"
	}
	for _, m := range compat.Metrics() {
		advice += `"` + m.Instead + "\"\n"
	}

	for _, match := range regexp.MustCompile(`"iapmesh ([^"]+)"`).FindAllStringSubmatch(advice, -1) {
		cmd, rest, _ := newRootCommand(cli.New(nil, nil, nil)).Find(strings.Fields(match[1]))
		cmd.InitDefaultHelpFlag()
		bad := cli.IsGroup(cmd) && len(rest) > 0
		if cmd.Name() == "get" || cmd.Name() == "describe" {
			bad = !slices.ContainsFunc(admincmd.ObjectTypes(), func(o admincmd.ObjectType) bool { return slices.Contains(o.Names, rest[0]) })
		}

		for _, word := range rest {
			name, isFlag := strings.CutPrefix(word, "--")
			bad = bad || isFlag && cmd.Flags().Lookup(name) == nil
		}
		if bad {
			t.Errorf("the advice names the command %s, which does not exist", match[0])
		}
	}
}

// readOld parses a document with the given fields as the commands do. kind is a resource kind of mesh.yaml,
// or "node" or "tests".
func readOld(kind, fields string) (err error) {
	switch kind {
	case "node":
		_, err = node.ReadConfig("f", strings.NewReader("{"+fields+"}"))
	case "tests":
		_, err = policy.ParseTests("f", []byte("{"+fields+"}"))
	default:
		_, err = resource.Parse("f", []byte("{kind: "+kind+", "+fields+"}"))
	}
	return err
}

func TestEachReleasedFieldIsParsedOrNamesItsReplacement(t *testing.T) {
	t.Parallel()
	var removed []string
	for _, line := range readRelease01List(t, "fields.txt") {
		kind, path, _ := strings.Cut(line, " ")
		if path == "kind" {
			continue
		}

		text := "x"
		for _, key := range slices.Backward(strings.Split(path, ".")) {
			if key, list := strings.CutSuffix(key, "[]"); list {
				text = "{" + key + ": [" + text + "]}"
			} else {
				text = "{" + key + ": " + text + "}"
			}
		}

		for _, err := range fault.List(readOld(kind, text[1:len(text)-1])) { // most errors only say that x is not a valid value
			if strings.Contains(err.Error(), "unknown field") {
				t.Errorf("the field %s of release 0.1 is reported as unknown, want it read or explained: %v", line, err)
			}
			if _, advice, ok := strings.Cut(err.Error(), "this field was removed: "); ok {
				removed = append(removed, advice)
			}
		}
	}

	for _, f := range compat.Fields() {
		if f.New == "" && !slices.Contains(removed, f.Instead) {
			t.Errorf("no field of release 0.1 triggers the advice for the removed field %s", f.Old)
		}
	}
}

func TestDeprecatedFieldsAreConvertedToCurrentFields(t *testing.T) {
	t.Parallel()
	const (
		route    = "kind: Route\nname: r\nhosts: [r.test]\nupstreams: [{url: \"http://r:80\"}]\n"
		settings = "kind: Settings\nname: mesh\nissuer: https://a.test\nsign_in_host: a.test\n"
	)
	for _, tc := range []struct{ head, old, today, problem string }{
		{head: route, old: "preserve_host: true"},
		{head: route, old: "preserve_host: false", today: "host: upstream"},
		{head: route, old: "tags: {preserve_host: a, device: b}", today: `tags: {"preserve_host": a, device: b}`},
		{head: settings, old: "audience_key_rotation: 0s", today: "group_key_rotation: 0s"},
		{head: settings, old: "session_lifetime: 20m", today: "session: {max: 20m, token: 20m}"},
		{head: settings, old: "session_lifetime: 0s\nsession:", today: "session: {max: 1h, token: 1h}"},
		{head: settings, old: "session: {recheck: 5m}\nsession_lifetime: 20m",
			today: "session: {recheck: 5m, max: 20m, token: 20m}"},

		{head: route, old: "preserve_host: yes", problem: "f:5:1: preserve_host: must be true or false"},
		{head: route, old: "preserve_host: true\nhost: upstream", problem: "host has replaced this field"},
		{head: route, old: "session_lifetime: 1h", problem: "unknown field"},
		{head: route, old: "allow: [{anyone: true, countries: [DE]}]", problem: "allow[0].countries: this field was"},
		{head: settings, old: "session_lifetime: 20m\nsession: {max: 8h}", problem: "session.max has replaced"},
		{head: settings, old: "session_lifetime: 20m\nsession: 8h", problem: "session: must be a mapping"},
		{head: settings, old: "session_lifetime: [1]", problem: "must be a duration"},
		{head: settings, old: "group_key_rotation: 1h\naudience_key_rotation: 1h", problem: "keep only one"},
	} {
		got, err := resource.Parse("f", []byte(tc.head+tc.old))
		if tc.problem != "" {
			if !fault.Is(err, fault.Invalid) || !strings.Contains(err.Error(), tc.problem) {
				t.Errorf("Parse of %s: got error %v, want Invalid with %q", tc.old, err, tc.problem)
			}
			continue
		}

		want, errToday := resource.Parse("f", []byte(tc.head+tc.today))
		if err != nil || errToday != nil || !bytes.Equal(got[0].JSON, want[0].JSON) {
			t.Errorf("Parse of %s = %v, %v; want the same as with the current field: %v, %v", tc.old, got, err, want, errToday)
		}
	}
}
