package repocheck_test

import (
	"bufio"
	"bytes"
	"fmt"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

// retired lists project-specific phrases that confused readers, and the standard term for each. It must never
// ban a term that is standard in the field.
var retired = []struct {
	patterns []*regexp.Regexp
	instead  string
}{
	{words(`laggards?`), "the nodes that are behind"},
	{words(`hearsay`), "as seen by gossip"},
	{words(`told (off|nodes?)`, `untold`), "a status override"},
	{words(`put(s|ting)? out`, `turned ?away`), "removed, evicted or revoked"},
	{words(`departed`), "left"},
	{words(`lapsed`), "expired"},
	{words(`standing (of|is|was)`, `iapmesh/standing`), "status"},
	{words(`the (seal )?keepers?`, `a (seal )?keepers?`, `of (seal )?keepers?`, `which (seal )?keepers?`), "a key provider"},
	{words(`hand(s|ed|ing)? (over )?the lead`, `takes? the lead`, `gives? the lead`, `loses? the lead`), "transfer leadership"},
	{words(`refound(ed|ing)?`, `founded anew`, `found a mesh`), "create a mesh, again"},
	{words(`awaits? an operator`), "an administrator must confirm it"},
	{words(`he`, `his`, `him(self)?`), "they, for a user as for an administrator"},
	{words(`is there twice`), "duplicate"},
	{words(`type (world|loot)`), "a name that says what it is"},
}

// words compiles patterns for whole words in lower case. Each begins with a literal, and not with \b: that makes the
// search ten times as fast.
func words(patterns ...string) (compiled []*regexp.Regexp) {
	for _, p := range patterns {
		compiled = append(compiled, regexp.MustCompile(p+`\b`))
	}
	return compiled
}

// findWord returns the first match that begins where a word does.
func findWord(patterns []*regexp.Regexp, lower string) string {
	for _, p := range patterns {
		for _, at := range p.FindAllStringIndex(lower, -1) {
			if at[0] == 0 || !isLetter(lower[at[0]-1]) {
				return lower[at[0]:at[1]]
			}
		}
	}
	return ""
}

func isLetter(b byte) bool { return 'a' <= b && b <= 'z' || '0' <= b && b <= '9' || b == '_' }

// wordsExcepted are the lines that may have a retired word, by file and a part of the line, with the reason.
var wordsExcepted = []struct{ file, part, reason string }{
	{"internal/release/migrate/records.go", "awaits an operator", "0.1 stored this text"},
	{"internal/release/migrate/records.go", "string(keyring.Node", "0.1 stored these states"},
	{"internal/release/migrate/records_test.go", "// as 0.1 wrote it", "0.1 stored this text"},
	{"node/control/world_test.go", "type world struct", "all tests of node/control still use it"},
}

// checkWords returns each line with a retired word.
func checkWords(t *testing.T, fsys fs.FS) (found []string) {
	t.Helper()
	err := fs.WalkDir(fsys, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if entry.IsDir() {
			if base := path.Base(name); name != "." && strings.HasPrefix(base, ".") || base == "node_modules" {
				return fs.SkipDir
			}
			return nil
		}
		if !slices.Contains([]string{".go", ".proto", ".md", ".tf", ".txtar"}, path.Ext(name)) ||
			strings.HasSuffix(name, ".pb.go") || name == "internal/repocheck/words_test.go" {
			return nil
		}
		content, err := fs.ReadFile(fsys, name)
		if err != nil {
			return err
		}
		lines := bufio.NewScanner(bytes.NewReader(content))
		lines.Buffer(nil, len(content)+1)
		for n := 1; lines.Scan(); n++ {
			lower := strings.ToLower(lines.Text())
			for _, r := range retired {
				word := findWord(r.patterns, lower)
				if word == "" || excepted(name, lines.Text()) {
					continue
				}
				found = append(found, fmt.Sprintf("%s:%d: %q: write %s", name, n, word, r.instead))
			}
		}
		return lines.Err()
	})
	if err != nil {
		t.Fatal(err)
	}
	return found
}

func excepted(file, line string) bool {
	for _, e := range wordsExcepted {
		if e.file == file && strings.Contains(line, e.part) {
			return true
		}
	}
	return false
}

// TestRetiredWords keeps the words of docs/glossary.md in everything that a person reads: see CONTRIBUTING.md.
func TestRetiredWords(t *testing.T) {
	t.Parallel()
	for _, line := range checkWords(t, repo) {
		t.Error(line)
	}
}

func TestRetiredWordsAreFound(t *testing.T) {
	t.Parallel()
	found := checkWords(t, fstest.MapFS{
		"node/a.go":     {Data: []byte("package node\n\n// The node has departed.\n// It elapsed.\n")},
		"docs/a.md":     {Data: []byte("Search the audit trail.\nThe key has lapsed.\n")},
		"proto/a.pb.go": {Data: []byte("// The node has departed.\n")},
	})
	want := []string{`docs/a.md:2: "lapsed": write expired`, `node/a.go:3: "departed": write left`}
	if !slices.Equal(found, want) {
		t.Errorf("got %q, want %q", found, want)
	}
}
