package deploy_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v4"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// awsMocks fixes every value that AWS would choose for user data or policies.
const awsMocks = `mock_provider "aws" {
  mock_data "aws_subnet" {
    defaults = { cidr_block = "10.1.9.0/24", availability_zone = "eu-west-1a" }
  }
  mock_data "aws_ec2_instance_type" {
    defaults = { supported_architectures = ["arm64"] }
  }
  mock_resource "aws_iam_role" {
    defaults = { unique_id = "AROAEXAMPLE" }
  }
  mock_resource "aws_kms_key" {
    defaults = { arn = "arn:aws:kms:eu-west-1:123456789012:key/seal" }
  }
  mock_resource "aws_ebs_volume" {
    defaults = { id = "vol-1" }
  }
}
run "apply" {}
`

// awsRegionCall is a format string for a call of modules/aws. It takes the module's name and additional
// arguments. The control node "a" creates the mesh.
const awsRegionCall = `module %q {
  source              = "./modules/aws"
  region              = "eu-west-1"
  domain              = "mesh.example.com"
  zone_id             = "Z1"
  vpc_id              = "vpc-1"
  control_nodes       = { a = "subnet-a" }
  creates_mesh        = "a"
  proxies             = { subnet_ids = ["subnet-a"] }
  load_balancer       = { subnet_ids = ["subnet-x"] }
  administrator_cidrs = ["10.100.0.0/16"]
  package             = { url = "https://example.com/iapmesh.deb", sha256 = "00" }
  secrets = { for name in ["administrator", "control", "proxies"] :
    name => "arn:aws:secretsmanager:eu-west-1:123456789012:secret:${name}-AbCdEf"
  }
  %s
}
`

// awsRegion holds the resources that one call of modules/aws has created.
type awsRegion struct {
	control, proxy machine
	policies       map[string]string // by role
	ingress        []string          // as "PORT from CIDR"
}

// applyAWSRegions calls the modules/aws of a source tree once for each set of arguments. An argument can
// use terraform_data.later["KEY"].output, which is unknown during the plan. The parameter later defines
// those keys and their values, in HCL.
func applyAWSRegions(t *testing.T, source, later string, arguments map[string]string) map[string]awsRegion {
	t.Helper()
	dir := t.TempDir()
	copyModules(t, source, filepath.Join(dir, "modules"))

	main := "resource \"terraform_data\" \"later\" {\nfor_each = {" + later + "}\ninput = each.value\n}\n"
	for name, text := range arguments {
		main += fmt.Sprintf(awsRegionCall, name, text)
	}
	harness.WriteFile(t, filepath.Join(dir, "main.tf"), main)
	harness.WriteFile(t, filepath.Join(dir, "main.tftest.hcl"), awsMocks)
	must.Do(t, os.Link(filepath.Join(dir, "modules/aws/versions.tf"), filepath.Join(dir, "versions.tf")))
	state := applyWithMocks(t, dir)

	regions := map[string]awsRegion{}
	for name := range arguments {
		prefix := "module." + name + "."
		regions[name] = awsRegion{
			control:  state.machines[prefix+`aws_instance.control["a"]`],
			proxy:    state.machines[prefix+"aws_launch_template.proxy"],
			policies: instancesOf(state.policies, prefix+"aws_iam_role_policy.node"),
			ingress:  state.ingress(prefix),
		}
	}
	return regions
}

// instancesOf returns the instances of one resource by their for_each key.
func instancesOf(byAddress map[string]string, resource string) map[string]string {
	instances := map[string]string{}
	for address, value := range byAddress {
		if key, ok := strings.CutPrefix(address, resource+`["`); ok {
			instances[strings.TrimSuffix(key, `"]`)] = value
		}
	}
	return instances
}

// checkedConfig returns the fields of the machine's node.yaml, after iapmesh check has accepted the file.
func (m machine) checkedConfig(t *testing.T) (fields map[string]any) {
	t.Helper()
	file := m.file(t, "/etc/iapmesh/node.yaml")
	text := must.Get(os.ReadFile(file))

	// The check loads the console's certificate.
	authority := must.Get(ca.Open(t.TempDir(), "example.com"))
	cert, key, err := authority.WriteLeaf(t.TempDir(), "console", "console.example.com")
	must.Do(t, err)
	paths := strings.NewReplacer("/etc/iapmesh/console.crt", cert, "/etc/iapmesh/console.key", key)
	harness.WriteFile(t, file, paths.Replace(string(text)))

	if out, err := exec.Command(harness.Binary(t), "check", "--config", file).CombinedOutput(); err != nil {
		t.Errorf("iapmesh check rejects the machine's node.yaml: %v: %s\n%s", err, out, text)
	}

	must.Do(t, yaml.Unmarshal(text, &fields))
	return fields
}

// wantFields checks that each top-level field in the YAML text has the same value in the machine's
// node.yaml.
func (m machine) wantFields(t *testing.T, text string) {
	t.Helper()
	var want map[string]any
	must.Do(t, yaml.Unmarshal([]byte(text), &want))

	got := m.checkedConfig(t)
	for field := range want {
		if diff := cmp.Diff(want[field], got[field]); diff != "" {
			t.Errorf("field %s of node.yaml (-want +got):\n%s", field, diff)
		}
	}
}

// A top-level field of proxy_config or control_config can replace the module's own field. Such configurations
// must produce the same user data as with the previous release, because different user data would replace all
// proxies.
func TestTerraformKeepsUserDataOfCustomAWSConfigs(t *testing.T) {
	t.Parallel()
	const (
		required = `mesh = "0.0.0.0:7443", ops = "ADDRESS:9464"`
		batch    = `{ key = "batch", secret_store = { file = "/var/tmp/batch.key" } }`
		later    = `config = "{log: {level: debug}}", cidr = "10.9.0.0/16"`
	)
	arguments := map[string]string{
		"other_fields": `
			proxy_config   = { log = { level = "debug" }, stop_delay = "5s", seal = [], rotate = [` + batch + `] }
			control_config = { audit = { keep = "7d" },
			  join = { addresses = ["a.example.com:7443"], key = { credential = "k" } } }`,
		"all_listeners": `
			proxy_config = { rotate = [], listen = { ` + required + `, gossip = "0.0.0.0:7946", proxy = "[::]:443",
			  http = "[::]:80", proxy_protocol = [terraform_data.later["cidr"].output] } }
			control_config = {
			  listen = { ` + required + `, gossip = "0.0.0.0:7946", console = "0.0.0.0:8443" }
			  tls    = { certificates = [{ cert_file = "/etc/iapmesh/console.crt",
				  key_file = "/etc/iapmesh/console.key" }] }
			  rotate = [` + batch + `, { key = "proxies", secret_store = { file = "/var/tmp/proxies.key" } }]
			}`,
		"omitted_listeners": `
			devices        = true
			proxy_config   = { listen = { ` + required + `, proxy = "0.0.0.0:443" } }
			control_config = tomap({ listen = tomap({ ` + required + ` }) })`,
		"omitted_advertise": `
			proxy_config = { advertise = { proxy = "apps.example.com:443" }, listen = {
			  mesh = "ADDRESS:7443", gossip = "ADDRESS:7946", ops = "ADDRESS:9464",
			  proxy = "0.0.0.0:443", http = "" } }
			control_config = null`,
		"dial_out": `
			proxy_config   = { dial_out = true, listen = { ops = "ADDRESS:9464" }, advertise = null }
			control_config = sensitive({ log = { level = "warn" } })`,
		"unknown_in_the_plan": `
			proxy_config   = yamldecode(terraform_data.later["config"].output)
			control_config = yamldecode(terraform_data.later["config"].output)`,
	}
	startCommands := regexp.MustCompile(`(?m)^\s*iapmesh .*\bkey\b.*\n`)
	released := applyAWSRegions(t, filepath.Join(filepath.Dir(harness.Released(t)), "../src"), later, arguments)

	for name, after := range applyAWSRegions(t, "..", later, arguments) {
		t.Run(name, func(t *testing.T) {
			before := released[name]
			before.proxy.checkedConfig(t)
			before.control.checkedConfig(t)

			// Control nodes ignore changes to their user data, so the commands that issue the proxies' key may differ.
			for _, control := range []machine{before.control, after.control} {
				for i, file := range control.WriteFiles {
					control.WriteFiles[i].Content = startCommands.ReplaceAllString(file.Content, "")
				}
			}
			before.control.text, after.control.text = "", ""

			if diff := cmp.Diff(before, after, cmp.AllowUnexported(awsRegion{}, machine{})); diff != "" {
				t.Errorf("the region has changed since the previous release (-before +after):\n%s", diff)
			}
		})
	}
}

func TestAWSModuleMergesUserNodeConfigWithItsDefaults(t *testing.T) {
	t.Parallel()
	const ownRotate = `{key: proxies, secret_store: {aws_secrets_manager: {region: eu-west-1,
  secret_id: "arn:aws:secretsmanager:eu-west-1:123456789012:secret:proxies-AbCdEf"}}}`

	cases := map[string]struct{ arguments, control, proxy string }{
		"additions": {
			arguments: `
				proxy_config = { listen = { device = "0.0.0.0:9444" }, advertise = { proxy = "apps.example.com:443" } }
				control_config = {
				  listen = { console = "0.0.0.0:8443" }
				  tls    = { certificates = [{ cert_file = "/etc/iapmesh/console.crt",
				  key_file = "/etc/iapmesh/console.key" }] }
				  rotate = [{ key = "batch", secret_store = { file = "/var/tmp/batch.key" } }]
				}`,
			control: `
listen: {mesh: "0.0.0.0:7443", gossip: "0.0.0.0:7946", ops: "10.0.0.1:9464", console: "0.0.0.0:8443"}
rotate: [{key: batch, secret_store: {file: /var/tmp/batch.key}}, ` + ownRotate + `]`,
			proxy: `
listen: {mesh: "0.0.0.0:7443", gossip: "0.0.0.0:7946", ops: "10.0.0.1:9464", proxy: "0.0.0.0:443",
  http: "0.0.0.0:80", proxy_protocol: [10.1.9.0/24], device: "0.0.0.0:9444"}
advertise: {mesh: "10.0.0.1:7443", gossip: "10.0.0.1:7946", proxy: "apps.example.com:443"}`,
		},
		"overrides": {
			arguments: `
				proxy_config = { listen = { mesh = "[::]:7443", http = "", proxy_protocol = ["10.9.0.0/16"] } }
				control_config = {
				  listen = { gossip = "ADDRESS:7946" }
				  seal   = ["awskms:///alias/own?region=eu-west-1"]
				  rotate = tolist([{ key = "proxies", secret_store = { file = "/var/tmp/proxies.key" } }])
				}`,
			control: `
listen: {mesh: "0.0.0.0:7443", gossip: "10.0.0.1:7946", ops: "10.0.0.1:9464"}
seal: ["awskms:///alias/own?region=eu-west-1"]
rotate: [{key: proxies, secret_store: {file: /var/tmp/proxies.key}}]`,
			proxy: `
listen: {mesh: "[::]:7443", gossip: "0.0.0.0:7946", ops: "10.0.0.1:9464", proxy: "0.0.0.0:443",
  http: "", proxy_protocol: [10.9.0.0/16]}`,
		},
		"empty": {
			arguments: `
				proxy_config   = { listen = null }
				control_config = { listen = {}, rotate = [] }`,
			control: `rotate: [` + ownRotate + `]`,
		},
	}
	arguments := map[string]string{}
	for name, tc := range cases {
		arguments[name] = tc.arguments
	}

	for name, region := range applyAWSRegions(t, "..", "", arguments) {
		t.Run(name, func(t *testing.T) {
			region.control.wantFields(t, cases[name].control)
			region.proxy.wantFields(t, cases[name].proxy)
		})
	}
}
