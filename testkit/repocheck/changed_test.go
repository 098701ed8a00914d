package repocheck_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"testing/fstest"
)

// TestChangedScriptListsPackagesWithModifiedFiles checks which packages tools/changed.sh selects for `make quick`.
func TestChangedScriptListsPackagesWithModifiedFiles(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"git", "bash"} {
		if _, err := exec.LookPath(program); err != nil {
			t.Skipf("%s is not installed", program)
		}
	}

	script, err := filepath.Abs("../../tools/changed.sh")
	if err == nil {
		_, err = os.Stat(script) // so that a change to the script invalidates a cached result
	}
	if err != nil {
		t.Fatal(err)
	}

	files := fstest.MapFS{}
	for _, name := range []string{
		"README.md", "a/a.go", "a/moved.go", "a/pages/x.html", "a/testdata/gen/main.go", "a/b/b.go", "c/c.go",
	} {
		files[name] = &fstest.MapFile{Data: []byte(name)}
	}

	for name, tc := range map[string]struct{ edit, base, want string }{
		"nothing":           {edit: "true"},
		"edited":            {edit: "echo >>a/b/b.go", want: "./a/b"},
		"untracked":         {edit: "mkdir d; echo >d/d.go", want: "./d"},
		"embedded":          {edit: "echo >'a/pages/my page.html'", want: "./a"},
		"test data":         {edit: "echo >>a/testdata/gen/main.go", want: "./a"},
		"outside a package": {edit: "echo >>README.md"},
		"moved":             {edit: "git mv a/moved.go c", want: "./a ./c"},
		"deleted package":   {edit: "git rm -qr a/b"},
		"on a branch":       {edit: "git switch -qc topic; echo >>c/c.go; git commit -qam c", want: "./c"},
		"not pushed":        {edit: "git update-ref refs/remotes/origin/main HEAD; echo >>c/c.go; git commit -qam c", want: "./c"},
		"given base":        {edit: "echo >>c/c.go; git commit -qam c", base: "HEAD~1", want: "./c"},
		"unknown base":      {edit: "true", base: "nowhere", want: "changed: nowhere is not a commit"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			if err := os.CopyFS(dir, files); err != nil {
				t.Fatal(err)
			}

			cmd := exec.Command("bash", "-ec", "git init -qb main; git config user.name test; "+
				"git config user.email test@example.com; git add .; git commit -qm first; "+tc.edit+`; "$0" "$1"`,
				script, tc.base)
			cmd.Dir, cmd.Env = dir, []string{"PATH=" + os.Getenv("PATH"), "HOME=" + dir, "GIT_CONFIG_NOSYSTEM=1"}
			out, err := cmd.CombinedOutput()

			got, _, _ := strings.Cut(strings.Join(strings.Fields(string(out)), " "), ": use")
			if got != tc.want || (err != nil) != (tc.base == "nowhere") {
				t.Errorf("changed.sh printed %q (error: %v), want %q, and an error only for an unknown base", got, err, tc.want)
			}
		})
	}
}
