package node_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/node"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestSelfCheckRereadsJoinKeyOnlyFromOriginalSource(t *testing.T) {
	const key = "the key"
	credentials, file := t.TempDir(), filepath.Join(t.TempDir(), "join.key")
	copied := filepath.Join(credentials, "join-key")
	must.Do(t, os.WriteFile(file, []byte(key), 0o600))
	must.Do(t, os.WriteFile(copied, []byte(key), 0o600))
	t.Setenv("CREDENTIALS_DIRECTORY", credentials)
	t.Setenv("IAPMESH_JOIN_KEY", key)

	for name, tc := range map[string]struct {
		source         node.Credential
		reread, wanted bool
	}{
		"a file":                          {node.Credential{File: file}, false, true},
		"text in node.yaml":               {node.Credential{Text: key}, true, true},
		"text from standard input":        {node.Credential{Text: key}, false, false},
		"no key":                          {node.Credential{}, true, false},
		"a file that cloud-init deleted":  {node.Credential{File: file + ".gone"}, true, false},
		"a variable, as with Helm":        {node.Credential{Env: "IAPMESH_JOIN_KEY"}, true, false},
		"a systemd credential, as on AWS": {node.Credential{Credential: "join-key"}, true, false},
		"the path of such a credential":   {node.Credential{File: copied}, true, false},
	} {
		if got := node.RereadJoinKey(tc.source, tc.reread); (got == key) != tc.wanted {
			t.Errorf("%s: RereadJoinKey = %q, want the key returned = %v", name, got, tc.wanted)
		}
	}
}
