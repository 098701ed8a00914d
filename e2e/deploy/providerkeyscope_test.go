package deploy_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/nodetest"
)

// newRotatorMesh returns a mesh whose control node stores the key "edge" in a file.
func newRotatorMesh(t *testing.T) (m listMesh, keyFile string) {
	t.Helper()
	m = newListMesh(t, harness.Binary(t))
	m.tf = m.tf.withFastStartup()

	ctl := m.Nodes[0]
	keyFile = filepath.Join(m.Dir, "edge.key")
	harness.ReplaceInFile(t, ctl.Config, "audit:",
		fmt.Sprintf("rotate: [{key: edge, secret_store: {file: %q}}]\naudit:", keyFile))
	ctl.Restart(harness.Binary(t))
	return m, keyFile
}

func edgeKey(lines ...string) string {
	return block("provisioning_key", "edge", append(lines, `name = "edge"`, `grants = ["proxy"]`, `ttl = "720h"`,
		`rotator = "ctl"`, `rotate_every = "168h"`)...)
}

func TestTerraformWarnsOfNodesWithOldKeyScope(t *testing.T) {
	t.Parallel()
	m, keyFile := newRotatorMesh(t)
	tf := m.tf
	const heading, both = "Joined nodes keep the old scope of provisioning key edge", `routes = "shop,pay"`

	tf.write(edgeKey(both))
	tf.saysNothingOf("apply -auto-approve", heading)
	tf.write(edgeKey(`routes = "shop"`))
	tf.saysNothingOf("plan", heading)

	address := nodetest.Addresses(t)
	px := &harness.MixedNode{Mesh: m.MixedMesh, Name: "px-1", Out: &harness.Output{}, Ops: address()}
	px.Config = m.Write("px-1.yaml", fmt.Sprintf("name: px-1\nregion: eu\ndata_dir: %s\nstop_delay: 1ms\n"+
		"listen: {mesh: '%s', gossip: '%s', proxy: '%s', ops: '%s'}\njoin: {addresses: ['%s'], key: {file: %s}}\n",
		filepath.Join(m.Dir, "px-1"), address(), address(), address(), px.Ops, m.Nodes[0].API, keyFile))
	m.Nodes = append(m.Nodes, px)

	px.Start(harness.Binary(t))
	px.IsReady()

	// The key is replaced, but the node is not affected. It stays bound to the revoked key.
	tf.write(edgeKey(`routes = "pay,shop"`, `regions = ["eu", "us"]`, "max_uses = 5"))
	tf.saysNothingOf("apply -auto-approve", heading)

	tf.write(edgeKey(both, `regions = ["us"]`))
	tf.run("plan", heading, "must rejoin to get the new scope: px-1 (region eu)")
	tf.write(edgeKey(both, `source_cidrs = ["127.0.0.0/8"]`))
	tf.run("plan", heading, "from the old source_cidrs: px-1", "iapmesh rebind node")
	tf.write(edgeKey(`routes = "shop"`))
	tf.run("plan", heading, "px-1 (routes shop,pay)")

	tf.write(edgeKey(`routes = terraform_data.later.output`), `resource "terraform_data" "later" { input = "shop" }`)
	tf.run("apply -auto-approve", heading, "px-1 (routes shop,pay)")
	tf.saysNothingOf("plan -detailed-exitcode", heading)
}

func TestTerraformExplainsCreateBeforeDestroyErrorForKey(t *testing.T) {
	t.Parallel()
	m, _ := newRotatorMesh(t)
	const user = `resource "terraform_data" "machines" {
		input = iapmesh_provisioning_key.edge.name
		lifecycle { create_before_destroy = true }
	}`
	m.tf.write(edgeKey(`routes = "shop,pay"`), user)
	m.tf.run("apply -auto-approve")

	m.tf.write(edgeKey(`routes = "shop"`), user)
	m.tf.refuses("apply -auto-approve", "With create_before_destroy", "every attempt",
		"iapmesh revoke key edge --cascade keep --reason replaced")
	m.Run("revoke", "key", "edge", "--cascade", "keep", "--reason", "replaced")
	m.tf.run("apply -auto-approve", "1 added, 0 changed, 1 destroyed")
	m.tf.run("plan -detailed-exitcode", "No changes")
}

func TestTerraformGeneratesValidConfigForImportedRotatedKey(t *testing.T) {
	t.Parallel()
	m, _ := newRotatorMesh(t)
	m.tf.write(edgeKey())
	m.tf.run("apply -auto-approve")
	must.Do(t, os.Remove(filepath.Join(m.tf.dir, "terraform.tfstate")))

	m.tf.write("import {\nto = iapmesh_provisioning_key.edge\nid = \"edge\"\n}")
	m.tf.run("plan -generate-config-out=generated.tf", "1 to import, 0 to add, 0 to change")
	m.tf.run("apply -auto-approve", "1 imported, 0 added, 0 changed")
	m.tf.run("plan -detailed-exitcode", "No changes")
}
