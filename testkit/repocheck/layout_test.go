package repocheck_test

import (
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"path"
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

// layers are the folders in the diagram of docs/contributing/architecture.md, in reading order.
type layers []string

var diagramBlock = regexp.MustCompile("(?s)## The layout\n.*?```text\n(.*?)```")

// readLayers parses the diagram. Each line has folders, and may end with a comment.
func readLayers(fsys fs.FS) (layers, error) {
	page, err := fs.ReadFile(fsys, architecturePage)
	if err != nil {
		return nil, err
	}
	diagram := diagramBlock.FindSubmatch(page)
	if diagram == nil {
		return nil, errors.New(architecturePage + " has no diagram of the layout")
	}

	var all layers
	for line := range strings.Lines(string(diagram[1])) {
		folders, _, _ := strings.Cut(line, "#")
		all = append(all, strings.Fields(folders)...)
	}
	return all, nil
}

// folderOf returns the closest folder of the diagram that contains a package, or "". A package for tests,
// such as cluster/storetest, counts as part of testkit.
func (l layers) folderOf(dir string) string {
	if strings.HasSuffix(dir, "test") {
		return "testkit"
	}
	for ; dir != "."; dir = path.Dir(dir) {
		if slices.Contains(l, dir) {
			return dir
		}
	}
	return ""
}

// check finds imports of an earlier folder, packages that the diagram lacks, and folders without a package.
// Test files may import any folder, for example to start a mesh.
func (l layers) check(t tree) []string {
	var findings []string
	used := map[string]bool{}
	for _, dir := range slices.Sorted(maps.Keys(t)) {
		from := l.folderOf(dir)
		if from == "" {
			findings = append(findings, dir+": is in no layer of "+architecturePage)
			continue
		}
		used[from] = true

		for _, target := range t.importsOf(dir) {
			if slices.Contains(l[:slices.Index(l, from)], l.folderOf(target)) {
				findings = append(findings, fmt.Sprintf("%s imports %s, which is higher in %s: "+
					"move the shared code down, or declare an interface", dir, target, architecturePage))
			}
		}
	}

	for _, folder := range l {
		if !used[folder] {
			findings = append(findings, architecturePage+": "+folder+" names no package")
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

// checkPlacement keeps internal/ for code that several folders of the diagram share.
func (l layers) checkPlacement(t tree) []string {
	entries := map[string]bool{}
	users := map[string]map[string]bool{} // the folders that import each package, also in tests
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
				users[target][l.folderOf(src.dir)] = true
			}
		}
	}

	var findings []string
	for _, dir := range slices.Sorted(maps.Keys(entries)) {
		for top := range users[dir] {
			if len(users[dir]) == 1 && top != "internal" {
				findings = append(findings, dir+": only "+top+" uses it: move it there")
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
	const diagram = "## The layout\n```text\ncmd  dev  # programs\nnode\ninternal\n```"

	for name, tc := range map[string]struct {
		files fstest.MapFS
		want  string
	}{
		"clean":              {},
		"import points up":   {fstest.MapFS{"node/b.go": importing("dev")}, "node imports dev, which is higher"},
		"import points left": {fstest.MapFS{"dev/b.go": importing("cmd/iapmesh")}, "dev imports cmd/iapmesh, which is higher"},
		"test imports up":    {fstest.MapFS{"node/b_test.go": importing("dev")}, ""},
		"outside":            {fstest.MapFS{"stray/a.go": importing()}, "stray: is in no layer"},
		"stale pattern": {fstest.MapFS{architecturePage: {Data: []byte(strings.Replace(diagram, "node", "node node/gone", 1))}},
			"node/gone names no package"},
		"group imports group": {fstest.MapFS{"cmd/iapmesh/internal/bcmd/a.go": importing("cmd/iapmesh/internal/acmd")},
			"move what they share"},
		"one user": {fstest.MapFS{"internal/own/a.go": importing(), "cmd/iapmesh/b.go": importing("internal/own")},
			"internal/own: only cmd uses it"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			files := fstest.MapFS{
				architecturePage:    {Data: []byte(diagram)},
				"cmd/iapmesh/a.go":  importing("cmd/iapmesh/internal/acmd", "internal/low"),
				"dev/a.go":          importing("node"),
				"internal/low/a.go": importing(),
				"node/a.go":         importing("internal/low"),
			}
			maps.Copy(files, tc.files)

			tree, treeErr := readTree(files)
			layers, err := readLayers(files)
			if err := errors.Join(treeErr, err); err != nil {
				t.Fatal(err)
			}

			got := slices.Concat(layers.check(tree), checkCommandGroups(tree), layers.checkPlacement(tree))
			if len(got) != min(len(tc.want), 1) || tc.want != "" && !strings.Contains(got[0], tc.want) {
				t.Errorf("findings = %q, want exactly one that contains %q (empty means none)", got, tc.want)
			}
		})
	}
}
