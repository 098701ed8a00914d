package deploy_test

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/iapmesh/iapmesh/testkit/must"
)

// cloudFile describes a file in deploy/terraform/examples/cloud/clouds.
type cloudFile struct {
	name, tfvars string
	regions      []string // the first three are deployed at once, and the fourth is added later
	small, large string   // machine sizes

	// The cloud's Terraform resource types. A change to a machine may also change its resource of the
	// attachment type.
	machine, attachment, firewall, record string

	start func(*testing.T, *cloudRun)
	add   func(*cloudDeployment, *testing.T, cloudResource)
}

func cloudFiles() []cloudFile {
	return []cloudFile{{
		name: "aws", tfvars: `dns_zone = "example.com"`,
		regions: []string{"eu-west-1", "us-east-2", "ap-southeast-1", "us-west-2"},
		small:   "t3.small", large: "t3.large",
		machine: "aws_instance", attachment: "aws_eip_association",
		firewall: "aws_security_group", record: "aws_route53_record",
		start: startMotoCloud, add: (*cloudDeployment).addAWS,
	}, {
		name: "google", tfvars: "dns_zone = \"example-com\"\nproject = \"example\"",
		regions: []string{"europe-west1", "us-east1", "asia-southeast1", "us-west1"},
		small:   "e2-small", large: "e2-standard-2",
		machine:  "google_compute_instance",
		firewall: "google_compute_firewall", record: "google_dns_record_set",
		start: startFakeGoogle, add: (*cloudDeployment).addGoogle,
	}, {
		name: "azure",
		tfvars: fmt.Sprintf("dns_zone = \"example.com\"\ndns_resource_group = \"dns\"\nsubscription_id = %q",
			azureSubscription),
		regions: []string{"northeurope", "eastus2", "southeastasia", "westus2"},
		small:   "Standard_B2ls_v2", large: "Standard_B4ls_v2",
		machine:  "azurerm_linux_virtual_machine",
		firewall: "azurerm_network_security_group", record: "azurerm_dns_a_record",
		start: startFakeAzure, add: (*cloudDeployment).addAzure,
	}}
}

// TestReleaseCloudFilesCreateAndEditMeshInEachCloud runs each cloud's Terraform file together with the example's shared files and the
// real provider. The cloud itself is Moto or a fake API, and no node starts. Each step keeps the edits of
// the steps before it.
func TestReleaseCloudFilesCreateAndEditMeshInEachCloud(t *testing.T) {
	t.Parallel()
	files := cloudFiles()
	shipped := must.Get(os.ReadDir("../deploy/terraform/examples/cloud/clouds"))
	if len(shipped) != len(files) {
		t.Errorf("the example has %d cloud files, but cloudFiles describes %d", len(shipped), len(files))
	}

	for _, file := range files {
		t.Run(file.name, func(t *testing.T) {
			t.Parallel()
			r := newCloudRun(t, file)
			_ = t.Run("create", r.testCreate) &&
				t.Run("refused edits", r.testRefusedEdits) &&
				t.Run("new image, key and script", r.testNewImageKeyAndScript) &&
				t.Run("replace", r.testReplace) &&
				t.Run("resize", r.testResize) &&
				t.Run("administrators", r.testAdministrators) &&
				t.Run("add a region", r.testAddRegion) &&
				t.Run("remove a region", r.testRemoveRegion) &&
				t.Run("destroy", r.testDestroy)
		})
	}
}

func (r *cloudRun) testCreate(t *testing.T) {
	changes, found := r.plan(t)
	wantEqual(t, "errors", nil, found.errors)
	if !slices.Contains(changes, "create iapmesh_config.mesh") {
		t.Errorf("changes = %q, want the mesh configured in the same plan", changes)
	}
	if strings.Contains(string(r.terraform(t, "show", "-json", "plan")), cloudClientSecret) {
		t.Error("the saved plan contains the client secret, want it left out")
	}

	if r.name == "azure" { // the reused provider process would repeat the slow registration for every command
		r.write(t, "fast_override.tf", `provider "azurerm" { resource_providers_to_register = [] }`)
	}
	r.withoutAccess(t)
	r.edit(t)
	for region, machine := range r.verify(t).machines {
		if !strings.Contains(machine.UserData, strings.Fields(r.vars.Key)[1]) ||
			!strings.Contains(machine.UserData, "iapmesh-demo.service") ||
			strings.Contains(machine.UserData, cloudClientSecret) {
			t.Errorf("%s: user data = %q, want the key and the demo, but no secret", region, machine.UserData)
		}
	}

	r.wantEmptyPlan(t)
}

func (r *cloudRun) testRefusedEdits(t *testing.T) {
	original := r.vars
	refuses := func(want string, flags ...string) {
		t.Helper()
		_, found := r.plan(t, append(flags, noRefresh)...)
		found.want(t, "", want)
		r.vars = original
	}

	r.vars.Name = "renamed"
	refuses("A new name would replace")
	if r.name != "aws" { // in the other clouds the name is more than a tag, so the hosts module also refuses the change
		r.vars.Name = "renamed"
		refuses("replaces the machines of these control nodes", "-target=module.mesh")
	}
	r.vars.Domain = "apps.example.org"
	refuses("dns_zone")
	refuses("could lose its quorum",
		"-replace="+r.machineIn(r.regions[0]), "-replace="+r.machineIn(r.regions[1]))

	if r.name == "aws" {
		for size, want := range map[string]string{
			"t4g.small": "cannot run the amd64 image",
			"t9.small":  "t9.small",
			"c8a.large": "The machine is in eu-west-1c, which does not offer c8a.large",
		} {
			r.vars.Regions = maps.Clone(original.Regions)
			r.vars.Regions[r.regions[0]] = size
			refuses(want)
		}
	}
}

func (r *cloudRun) testNewImageKeyAndScript(t *testing.T) {
	before := r.deployment(t)
	r.publishImage()
	r.vars.Key = newPublicKey()
	r.write(t, "demo.sh", "#!/bin/sh\necho new-script")

	changes, found := r.plan(t)
	found.want(t, "ssh_public_key", "")
	r.apply(t, "ssh_public_key")

	// Only Google Cloud can update the SSH key of running machines in place.
	var want []string
	if r.name == "google" {
		for _, region := range slices.Sorted(maps.Keys(r.vars.Regions)) {
			want = append(want, "update "+r.machineIn(region))
		}
	}
	wantEqual(t, "changes", want, changes)
	wantEqual(t, "machines", before.machines, r.verify(t).machines,
		cmpopts.IgnoreFields(cloudMachine{}, "UserData"))
}

func (r *cloudRun) testReplace(t *testing.T) {
	region, before := r.regions[0], r.deployment(t)
	changes, events := r.edit(t, "-replace="+r.machineIn(region))
	wantEqual(t, "first logins", []string{region}, firstLogins(events))

	want := []string{"replace " + r.machineIn(region)}
	if r.attachment != "" {
		want = slices.Insert(want, 0, fmt.Sprintf("replace %s.node[%q]", r.attachment, region))
	}
	wantEqual(t, "changes", want, changes)

	after := r.verify(t)
	wantEqual(t, "addresses", before.addresses, after.addresses)
	old, machine := before.machines[region], after.machines[region]
	if machine.ID == old.ID || old.Image != "" && machine.Image == old.Image {
		t.Errorf("the new machine has ID %s and image %s, want both to change", machine.ID, machine.Image)
	}
	if !strings.Contains(machine.UserData, strings.Fields(r.vars.Key)[1]) ||
		!strings.Contains(machine.UserData, "new-script") {
		t.Errorf("user data = %q, want the new key and the new script", machine.UserData)
	}
}

func (r *cloudRun) testResize(t *testing.T) {
	region := r.regions[1]
	r.vars.Regions[region] = r.large

	changes, events := r.edit(t)
	wantEqual(t, "changes", []string{"update " + r.machineIn(region)}, changes)
	wantEqual(t, "first logins", nil, firstLogins(events))
	r.verify(t)
}

func (r *cloudRun) testAdministrators(t *testing.T) {
	edit := func() {
		t.Helper()
		changes, _ := r.edit(t)
		r.wantOnlyUpdates(t, changes, r.firewall)
		r.verify(t)
	}
	r.vars.CIDRs = []string{"198.51.100.7/32", "192.0.2.0/24"}
	edit()

	r.vars.CIDRs = []string{"198.51.100.7/32"}
	_, found := r.plan(t, noRefresh)
	found.want(t, "", "removes a network from admin_cidrs")
	r.write(t, confirmationFile, printedConfirmation.FindString(strings.Join(found.errors, "\n")))
	edit()
	r.wantRevokedOnly(t, "192.0.2.0/24")
}

func (r *cloudRun) testAddRegion(t *testing.T) {
	region := r.regions[3]
	r.vars.Regions[region] = r.small

	changes, events := r.edit(t)
	r.wantOnlyUpdates(t, withoutRegion(changes, region), r.firewall, r.record)
	wantEqual(t, "first logins", []string{region}, firstLogins(events))
	r.wantRevokedOnly(t)
	r.verify(t)
}

func (r *cloudRun) testRemoveRegion(t *testing.T) {
	// AWS's provider takes its default region from the region that sorts first.
	region := slices.Min(r.regions)
	address := r.deployment(t).addresses[region]
	delete(r.vars.Regions, region)

	changes, events := r.edit(t)
	r.wantOnlyUpdates(t, withoutRegion(changes, region), r.firewall, r.record)
	r.wantRevokedOnly(t, address+"/32")
	r.wantDestroyOrder(t, events)
	r.verify(t)
	r.wantEmptyPlan(t)
}

func (r *cloudRun) testDestroy(t *testing.T) {
	_, events := r.edit(t, "-destroy")
	r.wantDestroyOrder(t, events)
	if left := r.terraform(t, "state", "list"); len(left) > 0 {
		t.Errorf("resources in the Terraform state after destroy: %s, want none", left)
	}
}

func (r *cloudRun) machineIn(region string) string {
	return fmt.Sprintf("%s.node[%q]", r.machine, region)
}

// edit plans and applies the current variables, which must cause no warning.
func (r *cloudRun) edit(t *testing.T, flags ...string) ([]string, []cloudEvent) {
	t.Helper()
	changes, found := r.plan(t, flags...)
	found.want(t, "", "")
	return changes, r.apply(t, "")
}

// verify compares the machines, the firewall and the DNS record with the current variables.
func (r *cloudRun) verify(t *testing.T) cloudDeployment {
	t.Helper()
	d := r.deployment(t)

	sizes := map[string]string{}
	for region, machine := range d.machines {
		sizes[region] = machine.Size
	}
	wantEqual(t, "machine sizes", r.vars.Regions, sizes)

	var addresses []string
	open := []string{"tcp/80 0.0.0.0/0", "tcp/443 0.0.0.0/0"}
	for _, cidr := range r.vars.CIDRs {
		open = append(open, "tcp/22 "+cidr, "tcp/7443 "+cidr)
	}
	for region := range r.vars.Regions {
		cidr := d.addresses[region] + "/32"
		addresses = append(addresses, d.addresses[region])
		open = append(open, "tcp/7443 "+cidr, "tcp/7946 "+cidr, "udp/7946 "+cidr)
	}

	anyOrder := cmpopts.SortSlices(strings.Compare)
	for region := range r.vars.Regions {
		access := slices.Concat(d.access[region], d.access[allRegions])
		wantEqual(t, "open ports in "+region, open, access, anyOrder)
	}
	wantEqual(t, "DNS record", "*.apps.example.com", d.record)
	wantEqual(t, "addresses in DNS", addresses, d.targets, anyOrder)
	return d
}

func (r *cloudRun) wantEmptyPlan(t *testing.T) {
	t.Helper()
	events, found := r.events(t, "plan", "-out=plan")
	found.want(t, "", "")
	for _, event := range events {
		if event.Type == "planned_change" {
			t.Fatalf("the next plan is not empty:\n%s", r.terraform(t, "show", "-no-color", "plan"))
		}
	}
}

// wantOnlyUpdates checks that a plan changes only the given resource types, and only in place.
func (r *cloudRun) wantOnlyUpdates(t *testing.T, changes []string, types ...string) {
	t.Helper()
	var want, got []string
	for _, kind := range types {
		want = append(want, "update "+kind)
	}
	for _, change := range changes {
		kind, _, _ := strings.Cut(change, ".")
		got = append(got, kind)
	}
	wantEqual(t, "changes", want, slices.Compact(got), cmpopts.SortSlices(strings.Compare))
}

// wantRevokedOnly checks that the AWS provider has revoked exactly the wanted CIDR blocks since the last
// call. It does nothing for the other providers, which update a firewall in a single request.
func (r *cloudRun) wantRevokedOnly(t *testing.T, want ...string) {
	t.Helper()
	if r.takeCalls == nil {
		return
	}

	revoked := map[string]bool{}
	for _, call := range r.takeCalls() {
		for key, values := range call.form {
			if call.action == "RevokeSecurityGroupIngress" && strings.HasSuffix(key, ".CidrIp") {
				revoked[values[0]] = true
			}
		}
	}
	wantEqual(t, "revoked networks", want, slices.Sorted(maps.Keys(revoked)))
}

// wantDestroyOrder checks that the nodes leave before any machine is destroyed, and that the machines are
// destroyed before their network, firewall and addresses.
func (r *cloudRun) wantDestroyOrder(t *testing.T, events []cloudEvent) {
	t.Helper()
	var order []string
	for _, event := range events {
		resource := event.Hook.Resource
		switch {
		case event.Hook.Action != "delete":
		case strings.HasPrefix(resource.Addr, "module.mesh.terraform_data.node["):
			order = append(order, "nodes")
		case resource.Type == r.machine || resource.Type == r.attachment:
			order = append(order, "machines")
		case resource.Type != "terraform_data" && resource.Type != r.record:
			order = append(order, "network")
		}
	}
	wantEqual(t, "order of deletions", []string{"nodes", "machines", "network"}, slices.Compact(order))
}

// firstLogins returns the regions whose machine the hosts module has treated as new.
func firstLogins(events []cloudEvent) (regions []string) {
	for _, event := range events {
		region, ok := strings.CutPrefix(event.Hook.Resource.Addr, "module.mesh.terraform_data.first_login")
		if ok && event.Type == "apply_complete" && event.Hook.Action != "delete" {
			regions = append(regions, strings.Trim(region, `["]`))
		}
	}
	return regions
}

func withoutRegion(changes []string, region string) []string {
	return slices.DeleteFunc(changes, func(change string) bool {
		return strings.HasSuffix(change, `"`+region+`"]`)
	})
}

func wantEqual[T any](t *testing.T, what string, want, got T, options ...cmp.Option) {
	t.Helper()
	if diff := cmp.Diff(want, got, append(options, cmpopts.EquateEmpty())...); diff != "" {
		t.Errorf("%s (-want +got):\n%s", what, diff)
	}
}
