package deploy_test

import (
	"slices"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func TestTerraformConfigDeletionProtectionRefusesUnconfirmedDestroy(t *testing.T) {
	t.Parallel()
	m := newConfigMesh(t, harness.Binary(t))
	tf, domain := m.tf, must.Get(profile.Load(m.Profile)).TrustDomain

	const machine = `resource "terraform_data" "machine" {}`
	write := func(protection string) {
		tf.write(machine, block("config", "main", `name = "main"`, "documents = ["+serviceDocument("ci")+"]",
			"depends_on = [terraform_data.machine]", "deletion_protection = "+protection))
	}
	confirming := func(value string) *terraform {
		other := *tf
		other.env = append(slices.Clone(tf.env), "IAPMESH_DESTROY="+value)
		return &other
	}
	refusal := []string{"Nothing was destroyed", "instead of using destroy -target",
		"IAPMESH_DESTROY=" + domain + " terraform destroy", "first apply deletion_protection = false"}

	write("null")
	tf.run("apply -auto-approve", "2 added")

	m.expectNoCommits(func() {
		write("true")
		tf.warnsOnlyOfAccess("apply -auto-approve", "0 added, 1 changed")
		tf.run("plan -detailed-exitcode", "No changes")

		t.Log("every plan that destroys the resource fails")
		tf.refuses("plan -destroy", refusal...)
		tf.refuses("destroy -auto-approve -target=terraform_data.machine", refusal...)
		confirming("other."+domain).refuses("plan -destroy", refusal...)
		tf.write(machine)
		tf.refuses("plan", refusal...)

		t.Log("a replacement needs no confirmation, and stays protected")
		write("true")
		tf.warnsOnlyOfAccess("apply -auto-approve -replace=iapmesh_config.main", "1 added, 0 changed")

		t.Log("a saved plan needs the confirmation again")
		confirming(domain).run("plan -destroy -out=saved")
		tf.refuses("apply saved", refusal...)
		tf.run("state list", "iapmesh_config.main", "terraform_data.machine")

		t.Log("turning the protection off takes an apply")
		write("false")
		tf.refuses("plan -destroy", refusal...)
		tf.warnsOnlyOfAccess("apply -auto-approve", "0 added, 1 changed")
		tf.run("plan -destroy", "2 to destroy")
	})

	write("true")
	tf.run("apply -auto-approve")
	confirming(domain).run("destroy -auto-approve", "2 destroyed")
	m.requireResources()
}
