package main

import (
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/iapmesh/iapmesh/testkit/tier"
)

// TestGuides runs the guides as they are written: it executes every command in a shell block, in order,
// against real nodes.
// Steps that a reader does not type (starting nodes, breaking things, checking results) are testscript
// lines in HTML comments that begin with "run" or "incident". hiddenWork defines what each kind may do. A
// comment "file PATH" writes the YAML block that follows it to PATH.
// Addresses in 10.0.0.0/8 are replaced with free loopback addresses, and a --cidr that contains one of them
// is replaced too. /etc/iapmesh and /var/lib/iapmesh become directories of the test.
func TestGuides(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	dir := t.TempDir()
	var scripts []string
	for _, guide := range guides(t) {
		text, err := os.ReadFile(guide)
		if err != nil {
			t.Fatal(err)
		}

		script, commands := scriptOf(string(text))
		if commands == 0 {
			t.Errorf("guide %s has no commands to run, want at least one", guide)
		}

		name := filepath.Join(dir, strings.TrimSuffix(filepath.Base(guide), ".md")+".txtar")
		if err := os.WriteFile(name, []byte(script), 0o600); err != nil {
			t.Fatal(err)
		}
		scripts = append(scripts, name)
	}

	params := scriptParams(t)
	params.Dir, params.Files = "", scripts
	testscript.Run(t, params)
}

func guides(t *testing.T) []string {
	t.Helper()
	runbooks, err := filepath.Glob("../../docs/runbooks/*.md")
	if err != nil {
		t.Fatal(err)
	}

	runbooks = slices.DeleteFunc(runbooks, func(name string) bool { return filepath.Base(name) == "README.md" })
	return append(runbooks, "../../docs/keys.md")
}

var (
	guidePart = regexp.MustCompile(
		"(?ms)^<!-- (?:run|incident)\n(.*?)^-->$|^```sh\n(.*?)^```$|^<!-- file (\\S+) -->\n```yaml\n(.*?)^```$")
	guideAddress = regexp.MustCompile(`\b10\.\d+\.\d+\.\d+:\d+\b`)
)

// scriptOf turns a guide into a testscript.
func scriptOf(guide string) (script string, commands int) {
	var lines []string
	files := ""
	for _, part := range guidePart.FindAllStringSubmatch(guide, -1) {
		hidden, shell := part[1], strings.ReplaceAll(part[2], "\\\n", " ")
		lines = append(lines, hidden)
		if path := part[3]; path != "" {
			name := fmt.Sprint("file", len(lines))
			lines = append(lines, "expand "+name+" "+path)
			files += "-- " + name + " --\n" + part[4]
		}

		for line := range strings.Lines(shell) {
			line = strings.TrimSpace(line)
			if line == "" || strings.HasPrefix(line, "#") {
				continue
			}
			commands++
			lines = append(lines, "exec sh -ec '"+strings.ReplaceAll(line, "'", "''")+"'")
		}
	}

	script = strings.Join(lines, "\n") + "\n" + files
	addresses := guideAddress.FindAllString(script, -1)
	slices.Sort(addresses)
	script = withLoopbackNetworks(script, addresses)

	var names []string
	for i, address := range slices.Compact(addresses) {
		names = append(names, fmt.Sprint("ADDRESS", i))
		script = regexp.MustCompile(regexp.QuoteMeta(address)+`\b`).ReplaceAllLiteralString(script, "$"+names[i])
	}

	for _, folder := range []string{"/etc/iapmesh", "/var/lib/iapmesh"} {
		script = strings.ReplaceAll(script, folder, "$WORK"+folder)
	}

	head := "mkdir $WORK/etc/iapmesh $WORK/var/lib/iapmesh\n"
	if len(names) > 0 {
		head += "addresses " + strings.Join(names, " ") + "\n"
	}
	return head + script, commands
}

// withLoopbackNetworks rewrites each --cidr flag so that a key admits the test's nodes only if it would
// admit one of the guide's addresses.
func withLoopbackNetworks(script string, addresses []string) string {
	return regexp.MustCompile(`--cidr [\d./]+`).ReplaceAllStringFunc(script, func(flag string) string {
		network, _ := netip.ParsePrefix(strings.Fields(flag)[1]) // an invalid prefix contains no address
		for _, address := range addresses {
			if a, err := netip.ParseAddrPort(address); err == nil && network.Contains(a.Addr()) {
				return "--cidr 127.0.0.0/8"
			}
		}
		return "--cidr 192.0.2.0/24"
	})
}

func TestScriptOfConvertsGuideToTestscript(t *testing.T) {
	t.Parallel()
	script, commands := scriptOf(
		"# A guide\n\n```sh\niapmesh check --key-file /etc/iapmesh/a.key   # offline\niapmesh x 'y' \\\n  " +
			"--join 10.0.0.1:7443\n```\n\n```text\niapmesh not\n```\n\n" +
			"<!-- run\nstdout 'z'\n-->\n\n<!-- a remark -->\n\n<!-- file /etc/iapmesh/node.yaml " +
			"-->\n```yaml\nlisten: {mesh: 10.0.0.1:7443}\n```\n")

	want := "mkdir $WORK/etc/iapmesh $WORK/var/lib/iapmesh\naddresses ADDRESS0\n\nexec sh -ec 'iapmesh check " +
		"--key-file $WORK/etc/iapmesh/a.key   # offline'\n" +
		"exec sh -ec 'iapmesh x ''y''    --join $ADDRESS0'\nstdout 'z'\n\n\nexpand file5 " +
		"$WORK/etc/iapmesh/node.yaml\n-- file5 --\nlisten: {mesh: $ADDRESS0}\n"
	if script != want || commands != 2 {
		t.Errorf("scriptOf returned %d commands (want 2) and the script\n%s\nwant\n%s", commands, script, want)
	}
}
