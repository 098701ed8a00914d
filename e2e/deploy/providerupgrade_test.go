package deploy_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// handedOverKey stands in for the provider's example of an ephemeral provisioning key, which cannot run
// without AWS.
const handedOverKey = `
ephemeral "iapmesh_provisioning_key" "handed_over" {}

resource "iapmesh_provisioning_key" "handed_over" {
  name           = "handed-over"
  grants         = ["proxy"]
  max_uses       = 20
  ttl            = "72h"
  key_wo         = ephemeral.iapmesh_provisioning_key.handed_over.key
  key_wo_version = 1
}
`

// useState gives Terraform a state that an earlier release's provider wrote, after replacing pairs of strings
// in it. TestStatesOfEveryReleaseOpenWhole reads the same files.
func (tf *terraform) useState(name string, oldNew ...string) {
	tf.t.Helper()
	state := must.Get(os.ReadFile(filepath.Join(providerDir, "testdata", "state-"+name+".json")))
	harness.WriteFile(tf.t, filepath.Join(tf.dir, "terraform.tfstate"),
		strings.NewReplacer(oldNew...).Replace(string(state)))
}

// TestTerraformPlansNoChangesForStateOfPreviousRelease applies the examples of the previous release with that
// release's provider. Afterwards, neither that provider nor the current one may plan any change.
func TestTerraformPlansNoChangesForStateOfPreviousRelease(t *testing.T) {
	t.Parallel()
	program := harness.Released(t)
	examples := filepath.Join(filepath.Dir(program), "../src/cmd/terraform-provider-iapmesh/examples")
	m := harness.StartMesh(t)
	m.Run("issue", "admin", "terraform", "--role", "owner", "--profile-out", "production") // as in the examples
	m.Run("delete", "route", "billing")                                                    // an example has the same name

	current := newTerraform(t, append(m.Env, "TF_VAR_shop_client_secret=s3cret"))
	released := current.released(program)

	// One example assumes that the identity provider exists already. Here, the same apply creates it.
	afterProvider := strings.NewReplacer(`["okta"]`, "[iapmesh_identity_provider.okta.name]")

	files, err := filepath.Glob(filepath.Join(examples, "*", "*", "*.tf"))
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range append(files, filepath.Join(examples, "provider/provider.tf")) {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		if !strings.HasPrefix(filepath.Base(file), "import") && !strings.Contains(string(text), `resource "aws_`) {
			name := filepath.Base(filepath.Dir(file)) + "-" + filepath.Base(file)
			harness.WriteFile(t, filepath.Join(current.dir, name), withOwnUpstreams(t, afterProvider.Replace(string(text))))
		}
	}
	harness.WriteFile(t, filepath.Join(current.dir, "handed-over.tf"), handedOverKey)

	// An example of iapmesh_config applies the files in this directory.
	must.Do(t, os.Mkdir(filepath.Join(current.dir, "mesh"), 0o700))
	harness.WriteFile(t, filepath.Join(current.dir, "mesh", "reader.yaml"), "kind: Service\nname: reader\n")

	// Start the node that one example names as the rotator of its key.
	rotate := filepath.Join(m.Dir, "rotate.yaml")
	harness.WriteFile(t, rotate, fmt.Sprintf("rotate: [{key: eu-west-proxies, secret_store: {file: %q}}]\n",
		filepath.Join(m.Dir, "stored.key")))
	harness.JoinFourthNode(t, m, "--config", rotate)
	harness.ReplaceInFile(t, filepath.Join(current.dir, "iapmesh_provisioning_key-resource-rotated.tf"), `"ctl-1"`, `"eu-west-2"`)

	released.run("import iapmesh_settings.mesh mesh")
	released.run("apply -auto-approve", "Provider development overrides", "added, 1 changed")
	released.run("plan -detailed-exitcode", "No changes")
	if release := os.Getenv("IAPMESH_NEW_RELEASE"); release != "" { // see docs/contributing/releasing.md
		state := must.Get(os.ReadFile(filepath.Join(current.dir, "terraform.tfstate")))
		harness.WriteFile(t, filepath.Join(providerDir, "testdata", "state-"+release+".json"), string(state))
	}

	current.run("init", "Installed iapmesh/iapmesh")
	current.run("plan -detailed-exitcode", "No changes")
}
