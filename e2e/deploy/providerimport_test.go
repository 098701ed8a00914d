package deploy_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/client"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// filesToImport defines a resource of a kind with optional attributes, one of a kind without any, and a
// route that Terraform does not import.
const filesToImport = `{kind: Route, name: hr, hosts: [hr.example.com], answer: {status: 200}}
---
{kind: Policy, name: guard, cedar: '@id("g") forbid (principal, action, resource) when { context.http.path == "/x" };'}
---
{kind: Zone, name: inner}
---
` + routeThatStays

const routeThatStays = "{kind: Route, name: wiki, hosts: [wiki.example.com], answer: {status: 200}}\n"

func importedBlocks(routeLines ...string) string {
	return block("route", "hr", append(routeLines, `name = "hr"`, `hosts = ["hr.example.com"]`,
		`answer = { status = 200 }`)...) +
		block("policy", "guard", `name = "guard"`,
			`cedar = "@id(\"g\") forbid (principal, action, resource) when { context.http.path == \"/x\" };"`) +
		block("zone", "inner", `name = "inner"`) +
		`output "whole" { value = [iapmesh_route.hr, iapmesh_policy.guard, iapmesh_zone.inner] }` + "\n"
}

// owned counts the resources that have an owner.
func (m listMesh) owned() (n int) {
	m.T.Helper()
	c := must.Get(client.Dial(m.Profile))
	defer func() { must.Do(m.T, c.Close()) }()

	resp, err := iapmeshv1.NewConfigServiceClient(c.Conn()).GetResources(m.T.Context(),
		new(iapmeshv1.GetResourcesRequest))
	must.Do(m.T, err)
	for _, e := range resp.Manifest.Entries {
		if e.Owner != "" {
			n++
		}
	}
	return n
}

func TestTerraformTakesOwnershipOfImportOnApply(t *testing.T) {
	t.Parallel()
	m := newListMesh(t, harness.Binary(t))
	tf := m.tf.withFastStartup()
	m.Run("apply", "-f", m.Write("mesh.yaml", filesToImport))

	importBlock := func(address, id string) string { return fmt.Sprintf("import {\nto = %s\nid = %q\n}", address, id) }
	tf.write(importedBlocks())
	tf.run("import iapmesh_zone.inner inner")
	tf.run("import iapmesh_policy.guard guard")
	tf.run("refresh")

	tf.write(importedBlocks("lifecycle { ignore_changes = [tags] }"), importBlock("iapmesh_route.hr", "hr"))
	tf.run("plan -out=plan", "Terraform will take over", "1 to import, 0 to add, 3 to change")
	if n := m.owned(); n != 0 {
		t.Fatalf("before the apply, %d resources have an owner, want 0", n)
	}

	tf.run("apply plan", "Terraform now manages", "1 imported, 0 added, 3 changed")
	tf.saysNothingOf("plan -detailed-exitcode", "take over")
	if n := m.owned(); n != 3 {
		t.Fatalf("after the apply, %d resources have an owner, want 3", n)
	}

	rest := m.Write("mesh.yaml", routeThatStays+"---\n"+m.Run("get", "settings", "mesh", "-o", "yaml"))
	m.Run("apply", "-f", rest, "--prune-applied", "--yes")
	tf.run("plan -detailed-exitcode", "No changes")

	// Importing a resource that Terraform already owns needs no change of owner.
	tf.run("state rm iapmesh_route.hr")
	tf.run("apply -auto-approve", "1 imported, 0 added, 0 changed")
	tf.run("destroy -auto-approve", "3 destroyed")
	if all := m.Run("get", "all", "-o", "name"); len(strings.Fields(all)) != 2 {
		t.Errorf("resources after destroy:\n%s\nwant only the Settings and one route", all)
	}
}

func TestTerraformPlansNoChangesAfterImportByOlderProvider(t *testing.T) {
	t.Parallel()
	// The state of 0.4 has no ownership, and the state of 0.5 and 0.6 has an empty one. Later releases record
	// the owner of an imported resource themselves.
	for _, release := range []string{"0.4", "0.6"} {
		t.Run(release, func(t *testing.T) {
			t.Parallel()
			m := newListMesh(t, harness.Binary(t))
			current := m.tf.withFastStartup()
			m.Run("apply", "-f", m.Write("mesh.yaml", filesToImport))

			// The state has only the route and the policy.
			write := func(lines ...string) {
				resources, _, _ := strings.Cut(importedBlocks(lines...), `resource "iapmesh_zone"`)
				current.write(resources)
			}
			write()
			current.useState(release + "-imported")
			before := m.owned()

			current.run("plan -detailed-exitcode", "No changes")

			write(`title = "HR"`)
			current.run("apply -auto-approve", "0 added, 1 changed")
			if n := m.owned(); n != before+1 {
				t.Errorf("after an update, %d resources have an owner, want %d", n, before+1)
			}
		})
	}
}
