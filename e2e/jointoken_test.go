package e2e_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/nodetest"
)

// startControlNode creates a mesh of one node with a program, and runs it.
func startControlNode(t *testing.T, program string, initFlags ...string) (*mixedMesh, *mixedNode) {
	t.Helper()
	m := &mixedMesh{commandLine: newCommandLine(t, t.TempDir(), t.TempDir())}
	m.profile = filepath.Join(m.dir, "profile.json")
	address := nodetest.Addresses(t)
	n := &mixedNode{mesh: m, name: "ctl", out: &output{}, data: filepath.Join(m.dir, "ctl"), api: address(), ops: address()}
	n.config = m.write("ctl.yaml", fmt.Sprintf("name: ctl\nregion: eu\nroles: [control]\ndata_dir: %s\n"+
		"listen: {mesh: '%s', ops: '%s'}\naudit: {segment_bytes: 1048576}\n", n.data, n.api, n.ops))
	m.nodes = []*mixedNode{n}
	m.by(program).run(append([]string{"init", "--config", n.config, "--trust-domain", "mesh.test",
		"--bootstrap-key-file", filepath.Join(m.dir, "bootstrap.key"), "--profile-out", m.profile}, initFlags...)...)
	t.Cleanup(m.end)
	n.start(program)
	n.isReady()
	return m, n
}

// A leader of 0.3 would ignore the rule, and admit whoever has the key.
func TestOldNodeNeverLeadsWithAKeyThatDemandsAToken(t *testing.T) {
	t.Parallel()
	old := release03(t)
	rule := []string{"--issuer", "https://oidc.example.com", "--claim", "sub=pod"}
	issue := append([]string{"key", "issue", "--name", "pods", "--grant", "proxy"}, rule...)
	refusesToStart := func(m *mixedMesh, n *mixedNode) {
		t.Helper()
		n.stop()
		says(m.by(old), true, "join-tokens", "run", "--config", n.config)
	}

	m, n := startControlNode(t, old)
	admin := m.by(binary(t))
	says(admin, true, "the leader's release does not know --issuer", issue...)
	if keys := admin.run("get", "keys", "--all"); strings.Contains(keys, "pods") {
		t.Errorf("it has issued a key:\n%s", keys)
	}
	n.restart(binary(t))
	says(admin, false, "iapj_", issue...) // once the node has reported its features
	refusesToStart(m, n)

	refusesToStart(startControlNode(t, binary(t), append(rule, joinableBy("0.3"))...))
}

func TestTerraformKeepsAKeyThatDemandsAToken(t *testing.T) {
	t.Parallel()
	m, _ := startControlNode(t, binary(t))
	admin := m.by(binary(t))
	tf := newTerraform(t, append(m.env, "IAPMESH_PROFILE="+m.profile))
	tf.secrets = []string{"iapk_"}
	writeFile(t, filepath.Join(tf.dir, "provider.tf"),
		"terraform {\n  required_providers {\n    iapmesh = { source = \"iapmesh/iapmesh\" }\n  }\n}\n")
	example := tf.addExamples("resource-token.tf")[0]
	keyInForce := func() string {
		t.Helper()
		text, err := tf.try("output", "-raw", "join_key")
		key, errKey := keyring.ParseSecret(text)
		if err != nil || errKey != nil || !key.IsPublic() {
			t.Fatalf("the output %q: %v, %v", text, err, errKey)
		}
		got := strings.Join(strings.Fields(admin.run("describe", "key", key.ID())), " ")
		if !strings.Contains(got, "state active") || !strings.Contains(got, "sub=system:serviceaccount:mesh:iapmesh") {
			t.Errorf("the key in the state: %s", got)
		}
		return key.ID()
	}
	tf.run("init")
	replace(t, example, `"https://oidc.example.com"`, `""`)
	tf.refuses("plan", "must be an https URL")
	replace(t, example, `""`, `"https://oidc.example.com"`)
	tf.run("apply -auto-approve", "1 added", "iapmesh:join:pods@mesh.test")
	first := keyInForce()

	admin.run("key", "rotate", "pods")
	tf.run("plan -detailed-exitcode", "No changes", "was rotated without Terraform")
	replace(t, example, "key_wo_version = 1", "key_wo_version = 2")
	tf.run("apply -auto-approve", "0 added, 1 changed")
	if keyInForce() == first {
		t.Error("the key is the same")
	}

	if err := os.Remove(filepath.Join(tf.dir, "terraform.tfstate")); err != nil {
		t.Fatal(err)
	}
	replace(t, example, "key_wo_version = 2", "key_wo_version = 1")
	tf.run("import iapmesh_provisioning_key.pods pods")
	tf.run("plan -detailed-exitcode", "No changes")
}
