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

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/testkit/must"
)

// awsEdit changes one input of the mesh in testdata/aws-edits.tf, and says what the plan must do. The
// zero values mean that the plan succeeds without a warning, replaces nothing, and keeps all network access.
type awsEdit struct {
	input, name string // as in "regions.proxies.min", "to zero"
	module      string // arguments of the module
	locals      string
	other       string // other blocks of the override file

	warns         string // part of the only warning
	refused       string // part of an error from modules/mesh
	regionRefused string // part of an error from modules/aws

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
	)
	nodeB := []string{"us-east-1 aws_ebs_volume b", "us-east-1 aws_instance b"}

	return []awsEdit{
		{input: "name", module: `name = "other"`, regionRefused: "name cannot change"},
		{input: "domain", module: `domain = "other.example.com"`, refused: "domain cannot change"},
		{input: "zone_id", module: `zone_id = local.zones["mesh.example.com"]`, changes: "aws_route53_record",
			warns: "can resolve the new zone"},
		{input: "first_region", module: `first_region = "us-east-1"`, changes: "aws_iam_role_policy",
			warns: "assign the rotation"},

		{input: "regions", name: "add", module: `regions = local.regions`, changes: "aws_instance",
			opens: "eu-west-1 control tcp/7443 10.3.0.0/16"},
		{input: "regions", name: "remove the majority", refused: "Only 1 of 3 control nodes",
			module: `regions = { eu-west-1 = local.regions.eu-west-1 }`},
		{input: "regions.vpc_id", locals: `us = { vpc_id = local.vpcs.spare }`,
			regionRefused: "add it again"},

		{input: "regions.control_nodes", name: "add", changes: "aws_instance",
			locals: `us = { control_nodes = { for name in ["a", "b", "c"] : name => ` + nodes + ` } }`},
		{input: "regions.control_nodes", name: "remove",
			locals: `us = { control_nodes = { a = ` + nodes + ` } }`,
			warns:  deleteNodeFirst, destroys: nodeB},
		{input: "regions.control_nodes", name: "rename",
			locals: `us = { control_nodes = { a = ` + nodes + `, c = ` + nodes + ` } }`,
			warns:  deleteNodeFirst, destroys: nodeB},
		{input: "regions.control_nodes", name: "move within a zone",
			destroys: []string{"us-east-1 aws_instance b"},
			locals:   `us = { control_nodes = { a = ` + nodes + `, b = ` + sameZone + ` } }`},
		{input: "regions.control_nodes", name: "move to another zone", regionRefused: "EBS cannot attach it",
			locals: `us = { control_nodes = { a = ` + nodes + `, b = ` + otherZone + ` } }`},
		{input: "regions.control_nodes", name: "move two", refused: "Only 1 of 3 control nodes",
			locals: `us = { control_nodes = { a = ` + sameZone + `, b = ` + sameZone + ` } }`},
		{input: "skip_plan_checks", module: `skip_plan_checks = true`,
			locals:   `us = { control_nodes = { a = ` + nodes + ` } }`,
			destroys: nodeB},

		{input: "regions.proxies.subnet_ids", locals: `proxies = { subnet_ids = [` + otherZone + `] }`,
			changes: "aws_autoscaling_group"},
		{input: "regions.proxies.min", locals: `proxies = { min = 3 }`, changes: "aws_autoscaling_group"},
		{input: "regions.proxies.min", name: "to zero", locals: `proxies = { min = 0 }`,
			warns: "its last proxy"},
		{input: "regions.proxies.max", locals: `proxies = { max = 9 }`, changes: "aws_autoscaling_group"},

		{input: "regions.load_balancer.internal", locals: `load_balancer = { internal = true }`,
			warns: "connect through us-east-1 for", destroys: []string{"us-east-1 aws_lb"},
			closes: "us-east-1 balancer"},
		{input: "regions.load_balancer.subnet_ids", warns: "connect through us-east-1 for", refreshes: 1,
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
			warns: "Keep the old name in hosts"},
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
		{input: "disk_gb", name: "smaller", module: `disk_gb = 20`, warns: "EBS cannot shrink a disk"},

		{input: "control_config", module: `control_config = { log = { level = "debug" } }`,
			warns: replaceMachines},
		{input: "proxy_config", module: `proxy_config = { log = { level = "debug" } }`, refreshes: 2},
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

// TestAWSModuleWarnsOfOrRefusesRiskyEdits checks the warnings and errors of modules/mesh, which need no
// provider. TestReleaseEditsAWSMeshAfterModuleUpgrade checks the whole plan for the same edits.
func TestAWSModuleWarnsOfOrRefusesRiskyEdits(t *testing.T) {
	t.Parallel()
	tf := inModule(t, "mesh")
	tf.dir = t.TempDir()
	copyModules(t, "..", filepath.Join(tf.dir, "modules"))
	for _, file := range []string{"main.tf", "outputs.tf", "versions.tf"} {
		harness.WriteFile(t, filepath.Join(tf.dir, "modules/mesh", file), "")
	}
	must.Do(t, harness.Exec("cp", "testdata/aws-edits.tf", tf.dir))
	harness.WriteFile(t, filepath.Join(tf.dir, "network.tf"), fixedAWSNetwork)

	run := func(t *testing.T, edit awsEdit, args ...string) {
		t.Helper()
		harness.WriteFile(t, filepath.Join(tf.dir, "override.tf"), edit.override())
		out, _ := tf.try(append(args, "-json")...)
		diagnosticsIn(t, []byte(out)).want(t, edit.warns, edit.refused)
	}

	tf.run("init")
	run(t, awsEdit{}, "apply", "-auto-approve")
	awaitNextSecond(t)

	for _, edit := range awsEdits() {
		if edit.regionRefused == "" {
			t.Run(edit.title(), func(t *testing.T) { run(t, edit, "plan", "-refresh=false") })
		}
	}

	t.Run("a warning is not repeated", func(t *testing.T) {
		resize := awsEdit{module: `instance_type = "m6i.large"`, warns: replaceMachines}
		run(t, resize, "apply", "-auto-approve")
		awaitNextSecond(t)
		run(t, awsEdit{module: resize.module}, "plan")
	})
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
