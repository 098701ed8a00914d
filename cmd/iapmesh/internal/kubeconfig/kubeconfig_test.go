package kubeconfig_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/kubeconfig"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/secretpath"
	"github.com/iapmesh/iapmesh/internal/system"
)

const prodKubeconfig = `current-context: prod
contexts: [{name: prod, context: {cluster: prod, user: prod}}]
clusters: [{name: prod, cluster: {server: prod.example.com}}]
users: [{name: prod, user: {exec: {command: iapmesh, args: [--exec-credential]}}}]
`

func TestMergeAddsEntriesAndPreservesExistingSettings(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ file, want string }{
		"an empty file":          {"", "current-context: prod"},
		"what kubectl leaves":    {"clusters: null\ncurrent-context: \"\"\nusers: []", "current-context: prod"},
		"JSON":                   {`{"users": [{"name": "a"}]}`, `"users": [{"name": "a"}, {name: prod`},
		"escapes of JSON":        {`{"users": [{"name": "a\/\u00e9\n"}], "a": "\ud83d\ude00"}`, `"a/é\n"`},
		"only comments":          {"# users: [old]", "# users: [old]\n"},
		"the current context":    {"current-context: mine", "current-context: mine"},
		"comments":               {"# mine\nusers:\n- name: a # too", "# mine\nusers:\n  - name: a # too\n"},
		"a chosen namespace":     {strings.Replace(prodKubeconfig, "user: prod", "user: prod, namespace: a", 1), "namespace: a"},
		"the plugin's variables": {strings.Replace(prodKubeconfig, "command:", "env: [{name: A}], command:", 1), "name: A"},
		"a program that is gone": {strings.Replace(prodKubeconfig, "iapmesh", "/old", 1), "command: iapmesh"},
	} {
		got, err := kubeconfig.Merge([]byte(tc.file), []byte(prodKubeconfig), []byte(prodKubeconfig))
		if err != nil || !strings.Contains(string(got), tc.want) || strings.Count(string(got), "name: prod") != 3 {
			t.Errorf("%s: Merge error %v, want a result with three prod entries that contains %q:\n%s",
				name, err, tc.want, got)
		}
	}
}

func TestMergeFailsIfExistingEntriesWouldBeLost(t *testing.T) {
	t.Parallel()
	for _, file := range []string{
		"users: [{name: prod, user: {token: secret}}]",
		"clusters: [{name: prod, cluster: {server: secret}}]",
		"contexts: [{name: prod, context: {cluster: prod, user: secret}}]",
		"users: [{name: prod, user: {exec: {args: &a [--exec-credential]}}}, {name: secret, a: *a}]",
		"a: &a {users: [{name: secret}]}\n<<: *a",
		"kind: secret", "users: secret", "secret", "users: [secret", "users: []\n---\nusers: [secret]",
	} {
		if _, err := kubeconfig.Merge([]byte(file), []byte(prodKubeconfig)); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("Merge into %q: got error %v, want an error that does not quote the file's contents", file, err)
		}
	}
}

func TestAddKeepsSymlinkAndRespectsLockFile(t *testing.T) {
	dir := t.TempDir()
	file, link := filepath.Join(dir, "file"), filepath.Join(dir, "link")
	if err := errors.Join(os.WriteFile(file, nil, 0o600), os.Symlink(file, link)); err != nil {
		t.Fatal(err)
	}
	t.Setenv("KUBECONFIG", strings.Join([]string{filepath.Join(dir, "missing"), link, file}, string(os.PathListSeparator)))

	files, err := kubeconfig.Find()
	if files.Path != link || len(files.Later) != 1 {
		t.Fatalf("Find = %+v, %v; want the symlink as Path and one later file", files, err)
	}

	if err := errors.Join(files.Add([]byte(prodKubeconfig)), files.Add([]byte(prodKubeconfig))); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(file); !strings.Contains(string(got), "prod.example.com") {
		t.Errorf("symlink target = %q (error %v), want it to contain the prod cluster", got, err)
	}

	if err := os.WriteFile(link+".lock", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := files.Add([]byte(prodKubeconfig)); !fault.Is(err, fault.Conflict) {
		t.Errorf("Add to a locked file: got error %v, want Conflict", err)
	}
}

func TestAddKeepsDanglingSymlink(t *testing.T) {
	t.Parallel()
	link := filepath.Join(t.TempDir(), "config")
	if err := os.Symlink("unmounted/config", link); err != nil {
		t.Skip(err)
	}
	err := kubeconfig.Files{Path: link}.Add([]byte(prodKubeconfig))
	if _, readlinkErr := os.Readlink(link); readlinkErr != nil || !fault.Is(err, fault.NotFound) {
		t.Errorf("Add error = %v, Readlink error = %v; want NotFound and the symlink intact", err, readlinkErr)
	}
}

// kubectl takes each name, and the current context, from the first file that defines it, so Add must not
// write entries that shadow a later file.
func TestAddDoesNotShadowExistingSettings(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		first, later, unwanted string
		refused                bool
	}{
		"no current context on purpose": {first: "contexts: [{name: mine}]", unwanted: "current-context"},
		"a later current context":       {later: "current-context: mine", unwanted: "current-context"},
		"later contexts":                {later: "contexts: [{name: mine}]", unwanted: "current-context"},
		"the same entries later":        {later: prodKubeconfig, unwanted: "prod"},
		"another cluster later": {later: "clusters: [{name: prod, cluster: {server: mine}}]", unwanted: "prod",
			refused: true},
	} {
		dir := t.TempDir()
		first, later := filepath.Join(dir, "first"), filepath.Join(dir, "later")
		err := errors.Join(os.WriteFile(first, []byte(tc.first), 0o600), os.WriteFile(later, []byte(tc.later), 0o600))
		if err != nil {
			t.Fatal(err)
		}

		err = kubeconfig.Files{Path: first, Later: []string{filepath.Join(dir, "missing"), later}}.Add([]byte(prodKubeconfig))
		if (err != nil) != tc.refused {
			t.Errorf("%s: Add error = %v, want refused = %v", name, err, tc.refused)
		}

		if got, err := os.ReadFile(first); err != nil || strings.Contains(string(got), tc.unwanted) {
			t.Errorf("%s: read error %v, want the first file not to contain %q:\n%s", name, err, tc.unwanted, got)
		}
	}
}

func TestAddPreservesFileOwner(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "config")
	if err := errors.Join(os.WriteFile(file, nil, 0o600), os.Chown(file, 1234, 1234)); err != nil {
		t.Skip("this needs root:", err)
	}

	if err := (kubeconfig.Files{Path: file}).Add([]byte(prodKubeconfig)); err != nil {
		t.Fatal(err)
	}

	info, err := os.Stat(file)
	if err != nil {
		t.Fatal(err)
	}
	if uid, _, _ := system.Owner(info); uid != 1234 {
		t.Errorf("file owner after Add = %d, want 1234", uid)
	}
}

func TestFindRejectsFileContentsPassedAsPath(t *testing.T) {
	t.Setenv("KUBECONFIG", "users:\n- name: ana\n  user:\n    token: s3cret\n")

	if _, err := kubeconfig.Find(); !errors.Is(err, secretpath.ErrContents) {
		t.Errorf("Find = %v, want ErrContents", err)
	}
}
