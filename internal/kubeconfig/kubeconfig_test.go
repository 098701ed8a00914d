package kubeconfig_test

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/kubeconfig"
)

const prod = `current-context: prod
contexts: [{name: prod, context: {cluster: prod, user: prod}}]
clusters: [{name: prod, cluster: {server: prod.example.com}}]
users: [{name: prod, user: {exec: {command: iapmesh, args: [--exec-credential]}}}]
`

func TestMerge(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct{ file, want string }{
		"an empty file":          {"", "current-context: prod"},
		"what kubectl leaves":    {"clusters: null\ncurrent-context: \"\"\nusers: []", "current-context: prod"},
		"JSON":                   {`{"users": [{"name": "a"}]}`, `"users": [{"name": "a"}, {name: prod`},
		"escapes of JSON":        {`{"users": [{"name": "a\/\u00e9\n"}], "a": "\ud83d\ude00"}`, `"a/é\n"`},
		"only comments":          {"# users: [old]", "# users: [old]\n"},
		"the current context":    {"current-context: mine", "current-context: mine"},
		"comments":               {"# mine\nusers:\n- name: a # too", "# mine\nusers:\n  - name: a # too\n"},
		"a chosen namespace":     {strings.Replace(prod, "user: prod", "user: prod, namespace: a", 1), "namespace: a"},
		"a program that is gone": {strings.Replace(prod, "iapmesh", "/old", 1), "command: iapmesh"},
	} {
		got, err := kubeconfig.Merge([]byte(tc.file), []byte(prod), []byte(prod))
		if err != nil || !strings.Contains(string(got), tc.want) || strings.Count(string(got), "name: prod") != 3 {
			t.Errorf("%s: %v\n%s", name, err, got)
		}
	}
}

func TestMergeRefusesToLoseEntries(t *testing.T) {
	t.Parallel()
	for _, file := range []string{
		"users: [{name: prod, user: {token: secret}}]",
		"clusters: [{name: prod, cluster: {server: secret}}]",
		"contexts: [{name: prod, context: {cluster: prod, user: secret}}]",
		"users: [{name: prod, user: &a {exec: {args: [--exec-credential]}}}, {name: secret, user: *a}]",
		"a: &a {users: [{name: secret}]}\n<<: *a",
		"users: secret", "secret", "users: [secret", "users: []\n---\nusers: [secret]",
	} {
		if _, err := kubeconfig.Merge([]byte(file), []byte(prod)); err == nil || strings.Contains(err.Error(), "secret") {
			t.Errorf("%s: %v", file, err)
		}
	}
}

func TestAddKeepsLinksAndRespectsTheLock(t *testing.T) {
	dir := t.TempDir()
	file, link := filepath.Join(dir, "file"), filepath.Join(dir, "link")
	if err := errors.Join(os.WriteFile(file, nil, 0o600), os.Symlink(file, link)); err != nil {
		t.Fatal(err)
	}
	t.Setenv("KUBECONFIG", strings.Join([]string{filepath.Join(dir, "missing"), link, file}, string(os.PathListSeparator)))
	if path, err := kubeconfig.Path(); path != link {
		t.Fatal(path, err)
	}
	if err := errors.Join(kubeconfig.Add(link, []byte(prod)), kubeconfig.Add(link, []byte(prod))); err != nil {
		t.Fatal(err)
	}
	if got, err := os.ReadFile(file); !strings.Contains(string(got), "prod.example.com") {
		t.Errorf("%s, %v", got, err)
	}
	if err := os.WriteFile(link+".lock", nil, 0o600); err != nil {
		t.Fatal(err)
	}
	if err := kubeconfig.Add(link, []byte(prod)); !fault.Is(err, fault.Conflict) {
		t.Errorf("a locked file: %v", err)
	}
}

func TestAddKeepsALinkToAMissingFile(t *testing.T) {
	t.Parallel()
	link := filepath.Join(t.TempDir(), "config")
	if err := os.Symlink("unmounted/config", link); err != nil {
		t.Skip(err)
	}
	err := kubeconfig.Add(link, []byte(prod))
	if _, notLink := os.Readlink(link); notLink != nil || !fault.Is(err, fault.NotFound) {
		t.Errorf("%v; the link: %v", err, notLink)
	}
}
