package deploy_test

import (
	"bytes"
	"encoding/json"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// awsEdit changes one input of the mesh in testdata/aws-edits.tf, and says what the plan must do. The
// zero values mean that the plan succeeds without a warning, replaces nothing, and keeps all network access.
type awsEdit struct {
	input, name string // as in "regions.proxies.min", "to zero"
	module      string // arguments of the module
	locals      string
	other       string // other blocks of the override file

	warns         string // part of the only warning
	loses         string // part of an error that a confirmation lifts; other fields assume the confirmation
	refused       string // part of an error from modules/mesh that nothing lifts
	regionRefused string // part of an error from modules/aws

	dismantles bool // the plan deletes a region, so the fields below are not checked

	changes   string   // type of a resource that the plan must change
	refreshes int      // number of regions whose proxies are replaced one by one
	destroys  []string // as listed by awsPlan.destroyed
	closes    string   // matches the access that the edit removes; a regular expression for the format of awsPlan.access
	opens     string   // access that the edit adds, in the same format
}

func (e awsEdit) title() string { return strings.TrimSpace(e.input + " " + e.name) }

func (e awsEdit) override() string {
	return "module \"mesh\" {\n" + e.module + "\n}\nlocals {\n" + e.locals + "\n}\n" + e.other
}

var printedConfirmation = regexp.MustCompile(`accept_loss = \{ ".*?Z" \}`)

// confirmed checks that the plan refuses an edit that loses something, and returns the edit with the
// confirmation that the plan has printed. It returns any other edit as it is.
func (e awsEdit) confirmed(t *testing.T, plan func(awsEdit) diagnostics) awsEdit {
	t.Helper()
	if e.loses == "" {
		return e
	}

	found := plan(e)
	found.want(t, "", e.loses)
	confirmation := printedConfirmation.FindString(strings.Join(found.errors, "\n"))
	if confirmation == "" {
		t.Fatalf("Terraform errors = %q, want one that prints accept_loss", found.errors)
	}

	e.module += "\n" + confirmation
	e.loses = ""
	return e
}

// Moto forgets some attributes, so a refresh would add changes that are not part of the edit.
const noRefresh = "-refresh=false"

const (
	replaceMachines = "until you replace their machines"
	deleteNodeFirst = "first run iapmesh delete node"
	prefixList      = "aws_ec2_managed_prefix_list"
)

// awsEdits has at least one row for each input of modules/mesh.
func awsEdits() []awsEdit {
	const (
		nodes     = `local.subnets["us-east-1 nodes"]`
		balancer  = `local.subnets["us-east-1 balancer"]`
		sameZone  = `local.subnets["us-east-1 same-zone"]`
		otherZone = `local.subnets["us-east-1 other-zone"]`
		zone      = `local.zones["example.com"]`
		arm64     = `package = { url = "https://example.com/iapmesh_1.0.0_arm64.deb", sha256 = "11" }`
		moveTwo   = `us = { control_nodes = { a = ` + sameZone + `, b = ` + sameZone + ` } }`
		skip      = "skip_plan_checks = true\n"
	)
	bothMachines := []string{"us-east-1 aws_instance a", "us-east-1 aws_instance b"}
	nodeB := []string{"us-east-1 aws_ebs_volume b", "us-east-1 aws_instance b"}

	return []awsEdit{
		{input: "name", module: `name = "other"`, regionRefused: "name cannot change"},
		{input: "domain", module: `domain = "other.example.com"`, refused: "domain cannot change"},
		{input: "zone_id", module: `zone_id = local.zones["mesh.example.com"]`, changes: "aws_route53_record",
			loses: "can resolve the new zone"},
		{input: "first_region", module: `first_region = "us-east-1"`, changes: "aws_iam_role_policy",
			loses: "assign the rotation"},

		{input: "regions", name: "add", module: `regions = local.regions`, changes: "aws_instance",
			opens: "eu-west-1 control tcp/7443 10.3.0.0/16"},
		{input: "regions", name: "remove the majority", loses: "Only 1 of 3 control nodes",
			module: `regions = { eu-west-1 = local.regions.eu-west-1 }`, dismantles: true},
		{input: "regions.vpc_id", locals: `us = { vpc_id = local.vpcs.spare }`,
			regionRefused: "add it again"},

		{input: "regions.control_nodes", name: "add", changes: "aws_instance",
			locals: `us = { control_nodes = { for name in ["a", "b", "c"] : name => ` + nodes + ` } }`},
		{input: "regions.control_nodes", name: "remove",
			locals: `us = { control_nodes = { a = ` + nodes + ` } }`,
			loses:  deleteNodeFirst, destroys: nodeB},
		{input: "regions.control_nodes", name: "rename",
			locals: `us = { control_nodes = { a = ` + nodes + `, c = ` + nodes + ` } }`,
			loses:  deleteNodeFirst, destroys: nodeB},
		{input: "regions.control_nodes", name: "move within a zone",
			destroys: []string{"us-east-1 aws_instance b"},
			locals:   `us = { control_nodes = { a = ` + nodes + `, b = ` + sameZone + ` } }`},
		{input: "regions.control_nodes", name: "move to another zone", regionRefused: "EBS cannot attach it",
			locals: `us = { control_nodes = { a = ` + nodes + `, b = ` + otherZone + ` } }`},
		{input: "regions.control_nodes", name: "move two", loses: "Only 1 of 3 control nodes",
			locals: moveTwo, destroys: bothMachines, closes: "us-east-1 control"},

		{input: "skip_plan_checks", name: "move two", module: skip, locals: moveTwo, destroys: bothMachines,
			closes: "us-east-1 control"},
		{input: "skip_plan_checks", name: "remove", module: skip, loses: deleteNodeFirst, destroys: nodeB,
			locals: `us = { control_nodes = { a = ` + nodes + ` } }`},
		{input: "skip_plan_checks", name: "domain", module: skip + `domain = "other.example.com"`,
			refused: "domain cannot change"},
		{input: "accept_loss", name: "without a loss",
			module: `accept_loss = { "set zone_id to Z1" = "2020-01-01T00:00:00Z" }`},

		{input: "regions.proxies.subnet_ids", locals: `proxies = { subnet_ids = [` + otherZone + `] }`,
			changes: "aws_autoscaling_group"},
		{input: "regions.proxies.min", locals: `proxies = { min = 3 }`, changes: "aws_autoscaling_group"},
		{input: "regions.proxies.min", name: "to zero", locals: `proxies = { min = 0 }`,
			loses: "its last proxy"},
		{input: "regions.proxies.max", locals: `proxies = { max = 9 }`, changes: "aws_autoscaling_group"},

		{input: "regions.load_balancer.internal", locals: `load_balancer = { internal = true }`,
			loses: "connect through us-east-1 for", destroys: []string{"us-east-1 aws_lb"},
			closes: "us-east-1 balancer"},
		{input: "regions.load_balancer.subnet_ids", loses: "connect through us-east-1 for", refreshes: 1,
			locals: `load_balancer = { subnet_ids = [` + balancer + `, ` + otherZone + `] }`},
		{input: "regions.load_balancer.cidrs", name: "add in front",
			locals: `load_balancer = { cidrs = [local.home, local.office, local.branch] }`,
			opens:  "us-east-1 balancer tcp/443 198.51.100.0/24"},
		{input: "regions.load_balancer.cidrs", name: "remove the first",
			locals: `load_balancer = { cidrs = [local.branch] }`,
			closes: "us-east-1 balancer .* 203.0.113.0/24"},
		{input: "regions.load_balancer.cidrs", name: "reorder and repeat",
			locals: `load_balancer = { cidrs = [local.branch, local.office, local.branch] }`},

		{input: "administrator_cidrs", name: "add in front",
			opens:  "eu-west-1 control tcp/8443 10.101.0.0/16",
			module: `administrator_cidrs = concat(["10.101.0.0/16"], local.administrators)`},
		{input: "administrator_cidrs", name: "reorder",
			module: `administrator_cidrs = reverse(local.administrators)`},
		// The mesh port stays open to the other region, which has the same CIDR block.
		{input: "administrator_cidrs", name: "remove all", module: `administrator_cidrs = []`,
			closes: `10.100.0.0/16|tcp/8443|eu-west-1 .* 10.1.0.0/16`},
		// The plan cannot show which prefix list entries are kept, so TestReleaseEditsAWSMeshAfterModuleUpgrade also applies this
		// edit.
		{input: "administrator_cidrs", name: "unknown in the plan", changes: prefixList,
			other: `resource "terraform_data" "vpn" { input = "10.102.0.0/16" }`, closes: "10.100.0.0/16"},

		{input: "hosts", changes: "aws_route53_record",
			module: `hosts = { for h in ["apps", "wiki"] : "${h}.example.com" => ` + zone + ` }`},
		{input: "entrance", module: `entrance = { name = "in.example.com", zone_id = ` + zone + ` }`,
			loses: "Keep the old name in hosts"},
		{input: "entrance", name: "remove", module: `entrance = null`, loses: "Keep the old name in hosts"},
		{input: "devices", module: `devices = true`, refreshes: 2,
			opens: "eu-west-1 balancer tcp/8444 192.0.2.0/24"},
		{input: "console", module: `console = null`, warns: replaceMachines, closes: "tcp/8443"},
		{input: "ssh_keys", module: `ssh_keys = ["ssh-ed25519 AAAA"]`, warns: replaceMachines, refreshes: 2,
			opens: "us-east-1 proxy tcp/22 10.100.0.0/16"},

		{input: "package", warns: replaceMachines, refreshes: 2,
			module: `package = { url = "https://example.com/iapmesh_1.1.0_amd64.deb", sha256 = "11" }`},
		{input: "instance_type", module: `instance_type = "m6i.large"`, warns: replaceMachines, refreshes: 2},
		{input: "instance_type", name: "to arm64", module: "instance_type = \"m7g.large\"\n" + arm64,
			warns: replaceMachines, refreshes: 2},
		{input: "instance_type", name: "to arm64 without its package", module: `instance_type = "m7g.large"`,
			regionRefused: "needs the arm64 package"},
		{input: "ami_ids", module: `ami_ids = { for region, ids in local.images : region => ids[1] }`,
			warns: replaceMachines, refreshes: 2},
		{input: "disk_gb", name: "larger", module: `disk_gb = 200`, changes: "aws_ebs_volume",
			warns: "once you replace their machines"},
		{input: "disk_gb", name: "smaller", module: `disk_gb = 20`, refused: "EBS cannot shrink a disk"},

		{input: "control_config", module: `control_config = { log = { level = "debug" } }`,
			warns: replaceMachines},
		{input: "proxy_config", module: `proxy_config = { log = { level = "debug" } }`, refreshes: 2},
		{input: "proxy_config", name: "long stop_delay", module: `proxy_config = { stop_delay = "21s" }`,
			regionRefused: "stop_delay is longer than 20s"},
		{input: "dns_challenge_zones", module: `dns_challenge_zones = { "example.com" = "Z1" }`,
			changes: "aws_iam_role_policy", warns: replaceMachines},
		{input: "audit_bucket_access", module: `audit_bucket_access = true`, changes: "aws_iam_role_policy"},
		{input: "leave_after", module: `leave_after = "1h"`, warns: "only when the mesh is created"},
		{input: "tags", module: `tags = { team = "platform" }`, refreshes: 2},
		{input: "permissions_boundary",
			module:  `permissions_boundary = "arn:aws:iam::123456789012:policy/limit"`,
			changes: "aws_iam_role"},
	}
}

func TestAWSEditTableCoversEveryModuleInput(t *testing.T) {
	t.Parallel()
	var text string
	for _, file := range must.Get(filepath.Glob("../deploy/terraform/modules/mesh/*.tf")) {
		text += string(must.Get(os.ReadFile(file)))
	}

	var inputs []string
	for _, variable := range regexp.MustCompile(`(?m)^variable "(\w+)"`).FindAllStringSubmatch(text, -1) {
		inputs = append(inputs, variable[1])
	}

	// The validations of regions list its attributes, as in setsubtract(keys(region), ["vpc_id", "proxies"]).
	lists := regexp.MustCompile(`keys\(region(\.\w+)?\)[^"\n]*\[(".*")\]`).FindAllStringSubmatch(text, -1)
	for _, list := range lists {
		for attribute := range strings.SplitSeq(list[2], ", ") {
			inputs = append(inputs, "regions"+list[1]+"."+strings.Trim(attribute, `"`))
		}
	}

	edits := awsEdits()
	for _, input := range inputs {
		covers := func(e awsEdit) bool { return e.input == input || strings.HasPrefix(e.input, input+".") }
		if !slices.ContainsFunc(edits, covers) {
			t.Errorf("awsEdits has no row for %s", input)
		}
	}
	for _, edit := range edits {
		if !slices.Contains(inputs, edit.input) {
			t.Errorf("awsEdits has a row for %s, which is not an input", edit.input)
		}

		attribute := edit.input[strings.LastIndex(edit.input, ".")+1:]
		if edit.other == "" && !strings.Contains(edit.override(), attribute+" = ") {
			t.Errorf("the row %q does not set %s", edit.title(), attribute)
		}
	}
}

// fixedAWSNetwork stands in for testdata/aws-edits-network.tf.
const fixedAWSNetwork = `locals {
  names   = ["eu-west-1", "us-east-1", "ap-south-1"]
  vpcs    = { for name in concat(local.names, ["spare"]) : name => "vpc-${name}" }
  zones   = { "example.com" = "Z1", "mesh.example.com" = "Z2" }
  images  = { for name in local.names : name => ["ami-1", "ami-2"] }
  subnets = { for pair in setproduct(local.names, ["nodes", "balancer", "same-zone", "other-zone"]) :
    join(" ", pair) => join("-", pair)
  }
}`

// meshChecks is testdata/aws-edits.tf with only the checks of modules/mesh, which need no provider.
type meshChecks struct{ tf *terraform }

// newMeshChecks applies the mesh with the modules of a source tree.
func newMeshChecks(t *testing.T, source string) meshChecks {
	t.Helper()
	m := meshChecks{inModule(t, "mesh")}
	m.tf.dir = t.TempDir()
	must.Do(t, harness.Exec("cp", "testdata/aws-edits.tf", m.tf.dir))
	harness.WriteFile(t, filepath.Join(m.tf.dir, "network.tf"), fixedAWSNetwork)

	m.useModules(t, source)
	m.apply(t, awsEdit{})
	return m
}

func (m meshChecks) useModules(t *testing.T, source string) {
	t.Helper()
	modules := filepath.Join(m.tf.dir, "modules")
	must.Do(t, os.RemoveAll(modules))
	copyModules(t, source, modules)
	for _, file := range []string{"main.tf", "outputs.tf", "versions.tf"} {
		harness.WriteFile(t, filepath.Join(modules, "mesh", file), "")
	}
	m.tf.run("init")
}

// run runs a Terraform command with an edit, and returns its diagnostics.
func (m meshChecks) run(t *testing.T, edit awsEdit, args ...string) diagnostics {
	t.Helper()
	harness.WriteFile(t, filepath.Join(m.tf.dir, "override.tf"), edit.override())
	out, _ := m.tf.try(append(args, "-json")...)
	return diagnosticsIn(t, []byte(out))
}

// confirm returns the edit with the confirmation that it needs.
func (m meshChecks) confirm(t *testing.T, edit awsEdit) awsEdit {
	t.Helper()
	return edit.confirmed(t, func(e awsEdit) diagnostics { return m.run(t, e, "plan", noRefresh) })
}

// plan checks the plan for an edit, both before and after any confirmation.
func (m meshChecks) plan(t *testing.T, edit awsEdit) {
	t.Helper()
	m.run(t, m.confirm(t, edit), "plan", noRefresh).want(t, edit.warns, edit.refused)
}

// apply confirms and applies an edit, and returns the edit with its confirmation.
func (m meshChecks) apply(t *testing.T, edit awsEdit, flags ...string) awsEdit {
	t.Helper()
	edit = m.confirm(t, edit)
	m.run(t, edit, append([]string{"apply", "-auto-approve"}, flags...)...).want(t, edit.warns, "")
	awaitNextSecond(t)
	return edit
}

// TestAWSModuleWarnsOfOrRefusesRiskyEdits checks the warnings and errors of modules/mesh.
// TestReleaseEditsAWSMeshAfterModuleUpgrade checks the whole plan for the same edits.
func TestAWSModuleWarnsOfOrRefusesRiskyEdits(t *testing.T) {
	t.Parallel()
	m := newMeshChecks(t, "..")

	for _, edit := range awsEdits() {
		if edit.regionRefused == "" {
			t.Run(edit.title(), func(t *testing.T) { m.plan(t, edit) })
		}
	}

	t.Run("a warning is not repeated", func(t *testing.T) {
		resize := m.apply(t, awsEdit{module: `instance_type = "m6i.large"`, warns: replaceMachines})
		m.plan(t, awsEdit{module: resize.module})
	})
}

func TestAWSConfirmationCoversOneEditForOneDay(t *testing.T) {
	t.Parallel()
	m := newMeshChecks(t, "..")
	withNodes := func(names string) awsEdit {
		return awsEdit{locals: `us = { control_nodes = { for n in split("", "` + names +
			`") : n => local.subnets["us-east-1 nodes"] } }`}
	}
	m.apply(t, withNodes("abcd"))

	removal := withNodes("ab")
	removal.loses = deleteNodeFirst
	removal = m.confirm(t, removal)
	for name, expiry := range map[string]string{
		"expired":               time.Now().Add(-time.Minute).Format(time.RFC3339),
		"too far in the future": time.Now().Add(25 * time.Hour).Format(time.RFC3339),
		"not a time":            "true",
	} {
		t.Run(name, func(t *testing.T) {
			edit := removal
			edit.module = regexp.MustCompile(`\d{4}-[^"]+Z`).ReplaceAllString(edit.module, expiry)
			edit.refused = "has expired, or is not a time within the next 24 hours"
			m.plan(t, edit)
		})
	}

	// The confirmation covers neither a different removal, nor the next removal after it was applied.
	for _, names := range []string{"ac", "a"} {
		other := withNodes(names)
		other.module = removal.module
		other.refused = deleteNodeFirst
		m.plan(t, other)
		m.apply(t, removal)
	}

	zone := m.apply(t, awsEdit{module: `zone_id = "Z8"`, loses: "A new zone_id"})
	m.plan(t, awsEdit{module: strings.Replace(zone.module, `"Z8"`, `"Z9"`, 1), refused: "A new zone_id"})
	m.tf.run("destroy -auto-approve")
}

// Terraform postpones a check to the apply if the check uses an unknown value, and hides its message if the
// message has a sensitive value.
func TestAWSModuleRefusesLossesWithUnknownOrSensitiveValues(t *testing.T) {
	t.Parallel()
	m := newMeshChecks(t, "..")
	const (
		unknown = "terraform_data.vpn.output"
		newVPN  = `resource "terraform_data" "vpn" { input = "1" }`
	)

	for name, edit := range map[string]awsEdit{
		"sensitive zone_id": {module: `zone_id = sensitive("Z9")`, loses: "set zone_id to Z9"},
		"domain":            {module: "domain = " + unknown, refused: "domain cannot change"},
		"entrance": {module: `entrance = { name = "sites.example.com", zone_id = ` + unknown + ` }`,
			loses: "change entrance"},
		"load_balancer": {locals: `load_balancer = { subnet_ids = [` + unknown + `] }`,
			loses: "change load_balancer of us-east-1"},
		"proxies.min": {locals: `proxies = { min = ` + unknown + ` }`, loses: "change proxies.min"},
		"control_nodes": {locals: `us = { control_nodes = { a = ` + unknown + `, b = ` + unknown + ` } }`,
			loses: "Only 1 of 3 control nodes"},
		"disk_gb": {module: "disk_gb = 99 + " + unknown, warns: "larger disk_gb"},
	} {
		edit.other = newVPN
		t.Run(name, func(t *testing.T) { m.plan(t, edit) })
	}

	// The confirmation must still hold during the apply, when the value is known.
	m.apply(t, awsEdit{module: "zone_id = " + unknown, other: newVPN, loses: "change zone_id"})
}

func TestAWSModuleRefusesDiskSmallerThanLastApplied(t *testing.T) {
	t.Parallel()
	m := newMeshChecks(t, filepath.Join(filepath.Dir(harness.Released(t)), "../src"))

	t.Log("an upgrade of the module refuses nothing")
	m.useModules(t, "..")
	m.run(t, awsEdit{}, "plan", "-refresh-only").want(t, "", "")
	m.apply(t, awsEdit{})

	m.apply(t, awsEdit{module: "disk_gb = 200", warns: "larger disk_gb"})
	m.plan(t, awsEdit{module: "disk_gb = 100", refused: "from 200 to 100"})
	m.plan(t, awsEdit{module: "disk_gb = 256", warns: "larger disk_gb"})

	t.Log("the user can take back a size that AWS has rejected")
	m.apply(t, awsEdit{warns: "larger disk_gb"}, `-replace=module.mesh.terraform_data.fact["known disk_gb"]`)
	m.plan(t, awsEdit{module: "disk_gb = 49", refused: "from 50 to 49"})
}

// diagnostics has the details of a Terraform command's warnings and errors.
type diagnostics struct{ warnings, errors []string }

// diagnosticsIn extracts the warnings and errors from the output of a Terraform command that ran with
// -json.
func diagnosticsIn(t *testing.T, out []byte) diagnostics {
	t.Helper()
	if len(out) == 0 {
		t.Fatal("Terraform printed nothing, want JSON output")
	}

	var found diagnostics
	for decoder := json.NewDecoder(bytes.NewReader(out)); decoder.More(); {
		var event struct {
			Diagnostic struct{ Severity, Summary, Detail string }
		}
		if err := decoder.Decode(&event); err != nil {
			t.Fatalf("decode Terraform's JSON output: %v: %s", err, out)
		}

		text := event.Diagnostic.Summary + ": " + event.Diagnostic.Detail
		switch {
		case event.Diagnostic.Severity == "error":
			found.errors = append(found.errors, text)
		case event.Diagnostic.Severity == "warning" && !slices.Contains(found.warnings, text):
			found.warnings = append(found.warnings, text)
		}
	}
	return found
}

// want checks the diagnostics. If refused is set, an error must contain it. Otherwise there must be no
// errors, and exactly one warning that contains warns, or no warnings if warns is empty.
func (d diagnostics) want(t *testing.T, warns, refused string) {
	t.Helper()
	switch {
	case refused != "":
		if !strings.Contains(strings.Join(d.errors, "\n"), refused) {
			t.Fatalf("Terraform errors = %q, want one that contains %q", d.errors, refused)
		}
	case len(d.errors) > 0:
		t.Fatalf("Terraform errors = %q, want none", d.errors)
	case warns == "" && len(d.warnings) > 0:
		t.Errorf("Terraform warnings = %q, want none", d.warnings)
	case warns != "" && (len(d.warnings) != 1 || !strings.Contains(d.warnings[0], warns)):
		t.Errorf("Terraform warnings = %q, want exactly one, which contains %q", d.warnings, warns)
	}
}
