package deploy_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func secretBlock(address string, lines ...string) string {
	return block("secret", address, append(lines, `value_wo = "s3cret"`, `value_wo_version = 1`)...)
}

// removeDataDir removes .terraform, as if the next command ran in a new checkout.
func (tf *terraform) removeDataDir() {
	tf.t.Helper()
	must.Do(tf.t, os.RemoveAll(filepath.Join(tf.dir, ".terraform")))
}

func TestTerraformSecretRefusesToOverwriteExistingSecret(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	tf, token := m.tf, secretBlock("token", `name = "token"`)
	refusal := []string{`import { to = ADDRESS id = "token" }`, "increment value_wo_version"}

	t.Log("the secret is set after a plan was saved")
	tf.write(token)
	tf.run("plan -out=saved")
	m.Run("set", "secret", "token", "--file", m.Write("token.txt", "theirs"))
	tf.refuses("apply saved", refusal...)
	tf.refuses("plan", refusal...)
	tf.refuses("apply -auto-approve -parallelism=1", append(refusal, "the plan cannot tell")...)

	t.Log("the name is known only after the apply has begun to change the mesh")
	tf.write(block("service", "ci", `name = "token"`),
		`resource "terraform_data" "name" { input = iapmesh_service.ci.name }`,
		secretBlock("token", "name = terraform_data.name.output"))
	tf.refuses("apply -auto-approve", append(refusal, "Cannot set secret token")...)
	tf.saysNothingOf("state list", "iapmesh_secret")
	tf.run("destroy -auto-approve", "2 destroyed")

	t.Log("another secret is renamed")
	tf.write(secretBlock("token", `name = "other"`))
	tf.run("apply -auto-approve")
	tf.write(token)
	tf.refuses("plan", refusal...)
	tf.write()
	tf.run("apply -auto-approve", "1 destroyed")

	t.Log("an import takes the secret over, and a second resource cannot")
	tf.write(token, "import {\nto = iapmesh_secret.token\nid = \"token\"\n}")
	tf.run("apply -auto-approve", "1 imported, 0 added, 0 changed")
	tf.write(token, secretBlock("second", `name = "token"`))
	tf.refuses("plan", refusal...)

	t.Log("an earlier replacement allows no overwrite once the state has lost the secret")
	tf.write(token)
	tf.run("apply -auto-approve -replace=iapmesh_secret.token")
	tf.run("state rm iapmesh_secret.token")
	tf.refuses("plan", refusal...)
}

func TestTerraformSecretOverwritesWhatItsStateGivesUp(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	tf := m.tf
	const name, createFirst = `name = "token"`, "lifecycle { create_before_destroy = true }"
	const replaced = "1 added, 0 changed, 1 destroyed"

	// The identity provider keeps the secret for all regions in use, so no replacement can delete it.
	tf.write(secretBlock("a", name))
	tf.run("apply -auto-approve")
	m.Run("apply", "-f", m.Write("sso.yaml", fmt.Sprintf(`{kind: IdentityProvider, name: sso,
  oidc: {issuer: "https://%s", client_id: mesh, client_secret: {secret: token}}}`, harness.FreeAddress(t))))

	for _, lifecycle := range []string{"", createFirst} {
		tf.write(secretBlock("a", name, lifecycle))
		tf.run("plan -replace=iapmesh_secret.a -out=saved")
		tf.run("apply saved", replaced)
		tf.run("taint iapmesh_secret.a")
		tf.run("apply -auto-approve -refresh=false", replaced)
	}

	t.Log("the resource moves without a moved block")
	tf.write(secretBlock("b", name))
	tf.run("apply -auto-approve", replaced)
	tf.write(secretBlock("c", name))
	tf.run("plan -out=saved")
	tf.removeDataDir()
	tf.run("apply saved", replaced)

	t.Log("a change of region leaves a leftover, and a later change returns to it")
	for _, region := range []string{`region = "us-east"`, `region = "ap-south"`} {
		tf.write(secretBlock("c", name, region))
		tf.run("apply -auto-approve", replaced)
		tf.removeDataDir()
	}

	other := tf.otherState()
	other.write(secretBlock("c", name))
	other.refuses("plan", "already has the secret token")

	tf.write(secretBlock("c", name))
	tf.run("plan -out=saved")
	tf.removeDataDir()
	tf.run("apply saved", replaced)
	tf.run("plan -detailed-exitcode", "No changes")
}

func TestTerraformSecretsMoveInLargeLists(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))

	// The lists are longer than Terraform's default parallelism.
	m.tf.write(secretBlock("app", "count = 25", `name = "app${count.index}"`))
	m.tf.run("apply -auto-approve", "25 added")
	m.tf.write(secretBlock("app", "count = 25", `name = "app${(count.index + 12) % 25}"`))
	m.tf.run("apply -auto-approve", "25 added, 0 changed, 25 destroyed")
	m.tf.write(secretBlock("app", `for_each = toset(formatlist("app%d", range(25)))`, "name = each.key"))
	m.tf.run("plan -parallelism=2", "25 to add, 0 to change, 25 to destroy")
	m.tf.run("apply -auto-approve", "25 added, 0 changed, 25 destroyed")
	m.tf.write(secretBlock("app", "count = 25", `name = "app${count.index}"`))
	m.tf.run("apply -auto-approve -parallelism=1", "25 added, 0 changed, 25 destroyed")
	m.tf.run("plan -detailed-exitcode", "No changes")
}

func TestTerraformSecretRetriesInterruptedCreate(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	m.tf.write(secretBlock("token", `name = "token"`))

	// Once the secret is stored, the relay drops every response, and Terraform is interrupted. The node is
	// paused meanwhile, because the provider has learned its address and would retry there.
	node := m.Nodes[0].Cmd.Process
	defer func() { _ = node.Signal(syscall.SIGCONT) }()

	var stored atomic.Bool
	interrupt := make(chan struct{})
	relayed := m.tf.as(m.profileThroughRelay(func() bool {
		if !stored.Load() {
			out, _ := m.Try("get", "secrets")
			if strings.Contains(out, "token") && stored.CompareAndSwap(false, true) {
				_ = node.Signal(syscall.SIGSTOP)
				close(interrupt)
			}
		}
		return stored.Load()
	}))

	apply := exec.CommandContext(t.Context(), relayed.program, "apply", "-auto-approve")
	apply.Dir, apply.Env = relayed.dir, relayed.env
	must.Do(t, apply.Start())
	done := make(chan error, 1)
	go func() { done <- apply.Wait() }()

	select {
	case <-interrupt:
		must.Do(t, apply.Process.Signal(os.Interrupt))
		<-done
	case err := <-done:
		t.Fatalf("terraform apply ended with error %v, want it to store the secret and wait", err)
	}

	must.Do(t, node.Signal(syscall.SIGCONT))
	m.tf.removeDataDir()
	m.tf.run("apply -auto-approve", "is tainted", "1 added, 0 changed, 1 destroyed")
}
