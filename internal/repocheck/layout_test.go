package repocheck_test

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
)

const (
	architecturePage = "docs/contributing/architecture.md"
	commandsDir      = "cmd/iapmesh"
)

// layer is one box of the diagram in docs/contributing/architecture.md.
type layer struct {
	name     string
	patterns []string
}

// layers are the boxes of the diagram from top to bottom.
type layers []layer

var (
	diagramBlock = regexp.MustCompile("(?s)```text\n(┌.*?┘)\n```")
	// In a pattern such as internal/{a,b/...}, the braces list alternatives.
	alternatives = regexp.MustCompile(`^(.*)\{(.*)\}$`)
)

// readLayers parses the diagram. Each line has three cells: the layer's name, its job, and its packages.
func readLayers(fsys fs.FS) (layers, error) {
	page, err := fs.ReadFile(fsys, architecturePage)
	if err != nil {
		return nil, err
	}
	diagram := diagramBlock.FindSubmatch(page)
	if diagram == nil {
		return nil, errors.New(architecturePage + " has no diagram of the layers")
	}

	var all layers
	for line := range strings.Lines(string(diagram[1])) {
		cells := strings.Split(line, "│")
		if len(cells) != 5 { // a border between two boxes
			continue
		}
		if name := strings.TrimSpace(cells[1]); name != "" {
			all = append(all, layer{name: name})
		}

		last := &all[len(all)-1]
		for _, pattern := range strings.Fields(cells[3]) {
			last.patterns = append(last.patterns, expand(pattern)...)
		}
	}
	return all, nil
}

func expand(pattern string) (patterns []string) {
	parts := alternatives.FindStringSubmatch(pattern)
	if parts == nil {
		return []string{pattern}
	}
	for name := range strings.SplitSeq(parts[2], ",") {
		patterns = append(patterns, parts[1]+name)
	}
	return patterns
}

// find returns the index of a package's layer and the pattern that puts it there, or -1. The most specific
// pattern wins.
func (l layers) find(dir string) (index int, pattern string) {
	index, best := -1, -1
	for i, layer := range l {
		for _, p := range layer.patterns {
			root, subtree := strings.CutSuffix(p, "/...")
			specificity := 2 * len(root)
			if !subtree {
				specificity++
			}
			if matches([]string{p}, dir) && specificity > best {
				index, pattern, best = i, p, specificity
			}
		}
	}
	return index, pattern
}

// check finds imports of a higher layer, packages that the diagram lacks, and patterns that match no
// package. Test files may import higher layers, for example to start a mesh.
func (l layers) check(t tree) []string {
	var findings []string
	used := map[string]bool{}
	for _, dir := range slices.Sorted(maps.Keys(t)) {
		from, pattern := l.find(dir)
		if from < 0 {
			findings = append(findings, dir+": is in no layer of "+architecturePage)
			continue
		}
		used[pattern] = true

		for _, target := range t.importsOf(dir) {
			if to, _ := l.find(target); to >= 0 && to < from {
				findings = append(findings, fmt.Sprintf("%s (%s) imports %s (%s), which is higher in %s: "+
					"move the shared code down, or declare an interface",
					dir, l[from].name, target, l[to].name, architecturePage))
			}
		}
	}

	for _, layer := range l {
		for _, pattern := range layer.patterns {
			if !used[pattern] {
				findings = append(findings, architecturePage+": "+pattern+" names no package")
			}
		}
	}
	return findings
}

// importsOf lists the packages of this module that a package imports outside its tests.
func (t tree) importsOf(dir string) []string {
	var targets []string
	for _, src := range t[dir] {
		for _, imp := range src.file.Imports {
			if target, ours := ownPackage(imp); ours && !src.test {
				targets = append(targets, target)
			}
		}
	}
	slices.Sort(targets)
	return slices.Compact(targets)
}

// checkCommandGroups keeps the groups of commands independent of each other.
func checkCommandGroups(t tree) []string {
	var findings []string
	for _, dir := range slices.Sorted(maps.Keys(t)) {
		for _, target := range t.importsOf(dir) {
			isGroup := strings.HasPrefix(target, commandsDir+"/internal/") && strings.HasSuffix(target, "cmd")
			if isGroup && dir != commandsDir {
				findings = append(findings, dir+": imports "+target+": move what they share to package cli")
			}
		}
	}
	return findings
}

// checkPlacement keeps internal/ for code that several parts of the repository share.
func checkPlacement(t tree) []string {
	entries := map[string]bool{}
	users := map[string]map[string]bool{} // the top-level directories that import each package, also in tests
	for src := range t.all {
		top, rest, _ := strings.Cut(src.dir, "/")
		if top == "internal" {
			entry, _, _ := strings.Cut(rest, "/")
			entries[top+"/"+entry] = true
		}

		for _, imp := range src.file.Imports {
			if target, ours := ownPackage(imp); ours && target != src.dir {
				if users[target] == nil {
					users[target] = map[string]bool{}
				}
				users[target][top] = true
			}
		}
	}

	var findings []string
	for _, dir := range slices.Sorted(maps.Keys(entries)) {
		for top := range users[dir] {
			if len(users[dir]) == 1 && top != "internal" {
				findings = append(findings, dir+": only "+top+" uses it: move it into an internal directory there")
			}
		}
	}
	return findings
}

// importing returns a Go file that imports the given packages of this module.
func importing(dirs ...string) *fstest.MapFile {
	source := "package p\n"
	for _, dir := range dirs {
		source += `import _ "` + module + "/" + dir + "\"\n"
	}
	return &fstest.MapFile{Data: []byte(source)}
}

func TestLayoutRulesDetectViolations(t *testing.T) {
	t.Parallel()
	const diagram = "```text\n┌─┐\n" +
		"│ top    │ runs  │ cmd/...               │\n" +
		"│        │       │ internal/{high,tall}  │\n├─┤\n" +
		"│ bottom │ helps │ internal/... node/... │\n└─┘\n```"

	for name, tc := range map[string]struct {
		files fstest.MapFS
		want  string
	}{
		"clean":            {},
		"import points up": {fstest.MapFS{"node/b.go": importing("internal/tall")}, "node (bottom) imports internal/tall (top)"},
		"test imports up":  {fstest.MapFS{"node/b_test.go": importing("internal/tall")}, ""},
		"outside":          {fstest.MapFS{"stray/a.go": importing()}, "stray: is in no layer"},
		"stale pattern": {fstest.MapFS{architecturePage: {Data: []byte(strings.Replace(diagram, "tall", "tall,gone", 1))}},
			"internal/gone names no package"},
		"group imports group": {fstest.MapFS{"cmd/iapmesh/internal/bcmd/a.go": importing("cmd/iapmesh/internal/acmd")},
			"move what they share"},
		"one user": {fstest.MapFS{"internal/own/a.go": importing(), "cmd/iapmesh/b.go": importing("internal/own")},
			"internal/own: only cmd uses it"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			files := fstest.MapFS{
				architecturePage:     {Data: []byte(diagram)},
				"cmd/iapmesh/a.go":   importing("cmd/iapmesh/internal/acmd", "internal/low"),
				"internal/high/a.go": importing("internal/tall"),
				"internal/tall/a.go": importing("node"),
				"internal/low/a.go":  importing(),
				"node/a.go":          importing("internal/low"),
			}
			maps.Copy(files, tc.files)

			tree, treeErr := readTree(files)
			layers, err := readLayers(files)
			if err := errors.Join(treeErr, err); err != nil {
				t.Fatal(err)
			}

			got := slices.Concat(layers.check(tree), checkCommandGroups(tree), checkPlacement(tree))
			if len(got) != min(len(tc.want), 1) || tc.want != "" && !strings.Contains(got[0], tc.want) {
				t.Errorf("findings = %q, want exactly one that contains %q (empty means none)", got, tc.want)
			}
		})
	}
}
