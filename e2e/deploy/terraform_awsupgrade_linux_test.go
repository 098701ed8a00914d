package deploy_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const usEast = `module.mesh.module.region["us-east-1"].`

// TestReleaseEditsAWSMeshAfterModuleUpgrade creates a mesh with release 0.7, upgrades the module, plans every row of
// awsEdits, and applies a series of edits.
func TestReleaseEditsAWSMeshAfterModuleUpgrade(t *testing.T) {
	t.Parallel()
	a := newMotoAccount(t)
	must.Do(t, harness.Exec("cp", "testdata/aws-edits.tf", "testdata/aws-edits-network.tf", a.dir))

	a.useModules(t, harness.DeployFilesOf(t, "0.7"))
	a.applyEdit(t, awsEdit{})
	a.useModules(t, "..")

	if !t.Run("upgrade", a.testUpgrade) {
		return
	}
	for _, edit := range awsEdits() {
		t.Run("plan "+edit.title(), func(t *testing.T) {
			plan, found := a.plan(t, a.confirm(t, edit).override(), noRefresh)
			found.want(t, edit.warns, edit.refused+edit.regionRefused)
			if plan != nil && !edit.dismantles {
				plan.check(t, edit)
			}
		})
	}

	// Each step keeps the edits of the steps before it.
	var applied awsEdit
	_ = t.Run("apply networks", func(t *testing.T) { a.testNetworks(t, &applied) }) &&
		t.Run("apply resize", func(t *testing.T) { a.testResize(t, &applied) }) &&
		t.Run("apply zone move", func(t *testing.T) { a.testZoneMove(t, &applied) }) &&
		t.Run("apply region removal", func(t *testing.T) { a.testRegionRemoval(t, applied) })
}

// confirm returns the edit with the confirmation that it needs.
func (a *motoAccount) confirm(t *testing.T, edit awsEdit) awsEdit {
	t.Helper()
	return edit.confirmed(t, func(e awsEdit) diagnostics {
		_, found := a.plan(t, e.override(), noRefresh)
		return found
	})
}

// applyEdit confirms, plans and applies an edit that must succeed.
func (a *motoAccount) applyEdit(t *testing.T, edit awsEdit, flags ...string) (awsPlan, []awsCall) {
	t.Helper()
	plan, found := a.plan(t, a.confirm(t, edit).override(), append(flags, noRefresh)...)
	found.want(t, edit.warns, "")

	calls, found := a.apply(t)
	found.want(t, edit.warns, "")
	return plan, calls
}

// requireEmptyPlan checks that another plan has no changes and no warnings, and returns that plan.
func (a *motoAccount) requireEmptyPlan(t *testing.T, edit awsEdit) awsPlan {
	t.Helper()
	plan, found := a.plan(t, edit.override(), noRefresh)
	found.want(t, "", "")
	if changed := plan.changed(""); len(changed) > 0 {
		t.Errorf("the plan after the apply changes %q, want no changes", changed)
	}
	return plan
}

func callsTo(calls []awsCall, actions ...string) []awsCall {
	return slices.DeleteFunc(slices.Clone(calls), func(c awsCall) bool {
		return !slices.Contains(actions, c.action)
	})
}

func wantCalls(t *testing.T, calls []awsCall, want int, actions ...string) {
	t.Helper()
	if got := callsTo(calls, actions...); len(got) != want {
		t.Errorf("got %d calls to %q, want %d: %v", len(got), actions, want, got)
	}
}

func (a *motoAccount) testUpgrade(t *testing.T) {
	t.Log("plans that create nothing work while the state lacks the new resources")
	for _, mode := range []string{"-refresh-only", "-destroy"} {
		_, found := a.plan(t, "", mode)
		found.want(t, "", "")
	}

	t.Log("the plan refuses to move the old rules to other networks")
	_, found := a.plan(t, awsEdit{locals: `load_balancer = { cidrs = [local.branch] }`}.override(), noRefresh)
	found.want(t, "", "both upgrade the module and change its networks")

	t.Log("the first apply fails because the account lacks a newly required IAM permission")
	first, found := a.plan(t, "", noRefresh)
	found.want(t, "", "")
	first.check(t, awsEdit{changes: prefixList})
	a.deny("CreateManagedPrefixList")
	calls, found := a.apply(t)
	found.want(t, "", "UnauthorizedOperation")
	a.deny("")

	second, moreCalls := a.applyEdit(t, awsEdit{})
	second.check(t, awsEdit{changes: prefixList})
	wantCalls(t, append(calls, moreCalls...), 0, "RevokeSecurityGroupIngress", "ModifySecurityGroupRules",
		"StopInstances", "TerminateInstances", "CreateLaunchTemplateVersion", "StartInstanceRefresh",
		"DeleteSecret")

	// The prefix lists alone must give the same access as the old rules, which the next edit deletes.
	byPrefixList := a.requireEmptyPlan(t, awsEdit{}).access(func(c awsChange) *awsValues {
		if c.Change.After.CIDR != "" {
			return nil
		}
		return c.Change.After
	})
	if diff := cmp.Diff(first.accessBefore(), byPrefixList); diff != "" || len(byPrefixList) == 0 {
		t.Errorf("network access differs after the upgrade (-release 0.7 +prefix lists):\n%s", diff)
	}
}

func (a *motoAccount) testNetworks(t *testing.T, applied *awsEdit) {
	applied.locals = "load_balancer = { cidrs = [local.home, local.branch, local.office] }\n"
	applied.other = `resource "terraform_data" "vpn" { input = "10.102.0.0/16" }`
	_, calls := a.applyEdit(t, *applied)

	var entries []string
	for _, call := range callsTo(calls, "ModifyManagedPrefixList") {
		for key, values := range call.form {
			if strings.HasSuffix(key, ".Cidr") || key == "MaxEntries" {
				entries = append(entries, key+"="+values[0])
			}
		}
	}
	if slices.Index(entries, "MaxEntries=3") > slices.Index(entries, "AddEntry.1.Cidr=198.51.100.0/24") {
		t.Errorf("prefix list changes = %q, want the list enlarged before the entry is added", entries)
	}

	slices.Sort(entries)
	want := []string{"AddEntry.1.Cidr=10.102.0.0/16", "AddEntry.1.Cidr=10.102.0.0/16",
		"AddEntry.1.Cidr=198.51.100.0/24", "MaxEntries=3",
		"RemoveEntry.1.Cidr=10.100.0.0/16", "RemoveEntry.1.Cidr=10.100.0.0/16"}
	if diff := cmp.Diff(want, entries); diff != "" {
		t.Errorf("changes to prefix lists (-want +got):\n%s", diff)
	}

	// Moto does not resize a list, so only max_entries may differ now.
	next, _ := a.plan(t, applied.override(), noRefresh)
	for _, c := range next {
		if c.Type == "aws_vpc_security_group_ingress_rule" && (!c.is("no-op") || c.Change.Before.CIDR != "") {
			t.Errorf("the ingress rule %s still has a CIDR block or changes again, want a stable rule that uses a prefix list",
				c.Address)
		}
	}
}

func (a *motoAccount) testResize(t *testing.T, applied *awsEdit) {
	applied.module = "instance_type = \"m6i.large\"\n"
	resize := *applied
	resize.warns = replaceMachines
	_, calls := a.applyEdit(t, resize)

	wantCalls(t, calls, 0, "StopInstances", "TerminateInstances")
	wantCalls(t, calls, 2, "StartInstanceRefresh")
	for _, call := range callsTo(calls, "StartInstanceRefresh") {
		if call.form.Get("Preferences.AutoRollback") == "true" {
			t.Error("the instance refresh has AutoRollback enabled, want it off: it would roll back to the new launch template")
		}
	}

	plan, calls := a.applyEdit(t, *applied, "-replace="+usEast+`aws_instance.control["a"]`)
	plan.check(t, awsEdit{destroys: []string{"us-east-1 aws_instance a"}})
	run := callsTo(calls, "RunInstances")
	if len(run) != 1 || run[0].form.Get("InstanceType") != "m6i.large" {
		t.Errorf("started instances = %v, want one m6i.large", run)
	}
}

func (a *motoAccount) testZoneMove(t *testing.T, applied *awsEdit) {
	const moved = `control_nodes = {
		a = local.subnets["us-east-1 nodes"], b = local.subnets["us-east-1 other-zone"] }`
	a.forgetInterface(t, usEast+`aws_network_interface.control["b"]`)

	applied.locals += "us = { " + moved + " }\n"
	plan, calls := a.applyEdit(t, *applied, "-replace="+usEast+`aws_ebs_volume.control["b"]`)
	plan.check(t, awsEdit{destroys: []string{"us-east-1 aws_ebs_volume b", "us-east-1 aws_instance b"}})
	made := callsTo(calls, "CreateVolume")
	if len(made) != 1 || made[0].form.Get("AvailabilityZone") != "us-east-1b" {
		t.Errorf("created volumes = %v, want one in us-east-1b", made)
	}
}

func (a *motoAccount) testRegionRemoval(t *testing.T, applied awsEdit) {
	a.forgetInterface(t, `module.mesh.module.region["eu-west-1"].aws_network_interface.control["a"]`)

	applied.module += "first_region = \"us-east-1\"\n"
	applied.loses = "assign the rotation"
	_, calls := a.applyEdit(t, applied)

	applied.module += `regions = { us-east-1 = merge(local.regions.us-east-1, local.us) }`
	applied.loses = deleteNodeFirst
	plan, moreCalls := a.applyEdit(t, applied)
	wantCalls(t, append(calls, moreCalls...), 0, "RemoveRegionsFromReplication", "ReplicateSecretToRegions",
		"DeleteSecret", "StartInstanceRefresh")
	for _, destroyed := range plan.destroyed() {
		if strings.HasPrefix(destroyed, "us-east-1") {
			t.Errorf("removing eu-west-1 destroys %s, want us-east-1 left intact", destroyed)
		}
	}
}

// forgetInterface removes a control node's network interface from the Terraform state. Call it before an
// edit that would delete the interface: Moto does not detach the interface of a terminated instance, and
// then refuses to delete it.
func (a *motoAccount) forgetInterface(t *testing.T, address string) {
	t.Helper()
	_, err := a.terraform(t.Context(), "state", "rm", address)
	must.Do(t, err)
}
