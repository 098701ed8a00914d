package deploy_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// callsModules is a configuration that calls every module. Some values are known only after apply, as they
// are when the same run creates the VPC.
const callsModules = `
terraform {
  required_providers {
    aws = { source = "hashicorp/aws" }
  }
}

resource "terraform_data" "later" {}

locals {
  id = terraform_data.later.id
}

module "local" {
  source      = "./local"
  binary      = "iapmesh"
  data_dir    = "/nowhere"
  nodes       = { a = { region = "eu", port = 28400 } }
  certificate = { cert_file = "a", key_file = "b" }
}

module "hosts" {
  source       = "./hosts"
  trust_domain = "mesh.example.com"
  profile      = "prod.json"
  package      = { url = "https://example.com/c.deb", sha256 = local.id }
  config       = { listen = { ops = "${local.id}:9464" } }
  hosts = {
    a = { address = local.id, region = "ap", roles = ["control"], host_key = local.id }
    b = { address = "2001:db8::1", region = "us", roles = toset(["proxy"]), host_key = "ssh-ed25519 AAAA b\n",
      package = { file = "main.tf" }, config = { stop_delay = "20s" } }
  }
}

module "no_hosts" {
  source         = "./hosts"
  join_addresses = ["control.example.com:7443"]
  profile        = "prod.json"
  package        = { file = "main.tf" }
  ssh            = { user = "admin" }
  hosts          = {}
}

module "cloud_init" {
  source         = "./cloud-init"
  package        = { url = "https://example.com/d.deb", sha256 = "00" }
  region         = "eu"
  join_addresses = ["control.example.com:7443"]
  key_command    = "vault kv get -field=key secret/iapmesh"
  files          = [{ path = "/etc/motd", content = "Hello", permissions = "0644" }]
  config         = { log = { format = "json" } }
}

module "aws" {
  source        = "./aws"
  region        = "eu-west-1"
  domain        = "mesh.example.com"
  zone_id       = "Z1"
  vpc_id        = local.id
  proxies       = { subnet_ids = toset([local.id]), min = "3", max = null }
  load_balancer = { subnet_ids = [local.id], cidrs = toset(["10.0.0.0/8"]) }
  package       = { url = "https://example.com/a.deb", sha256 = local.id }
  secrets       = { control = local.id, proxies = local.id, administrator = local.id }
  entrance      = { name = "sites.example.com", zone_id = local.id }
  proxy_config  = { log = { level = local.id }, tracing = null }
}

module "mesh" {
  source       = "./mesh"
  domain       = "mesh.example.com"
  zone_id      = "Z1"
  first_region = "eu-west-1"
  hosts        = {}
  entrance     = { zone_id = "Z2", name = "sites.example.com" }
  package      = { sha256 = "00", url = "https://example.com/b.deb" }
  regions = {
    eu-west-1 = {
      vpc_id        = local.id
      control_nodes = { a = local.id }
      proxies       = { subnet_ids = [local.id], max = 9 }
      load_balancer = { subnet_ids = [local.id], internal = true }
    }
    us-east-1 = { vpc_id = "v", proxies = { subnet_ids = ["s"] }, load_balancer = { subnet_ids = ["s"] } }
  }
  control_config = { audit = { export = [{ name = local.id, ocsf = "https://a", token = { env = "T" } }] } }
}
`

// TestTerraformModulesRefuseMisspeltKeys misspells or adds a key in each object that a module takes.
func TestTerraformModulesRefuseMisspeltKeys(t *testing.T) {
	t.Parallel()
	program, err := exec.LookPath("terraform")
	if err != nil {
		harness.Lacks(t, "terraform")
	}

	tf := &terraform{t: t, dir: t.TempDir(), program: program, env: append(os.Environ(), "CHECKPOINT_DISABLE=1",
		"TF_IN_AUTOMATION=1", "TF_CLI_CONFIG_FILE=/dev/null", "TF_REATTACH_PROVIDERS="+serveAWSSchema(t))}
	if err := os.CopyFS(tf.dir, os.DirFS("../deploy/terraform/modules")); err != nil {
		t.Fatal(err)
	}

	variables, err := filepath.Glob(filepath.Join(tf.dir, "*", "*.tf"))
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range variables {
		if text, err := os.ReadFile(file); err != nil || regexp.MustCompile(`\bobject\(`).Match(text) {
			t.Errorf("%s declares an object() type, which silently drops misspelt keys (read error: %v)", file, err)
		}
	}

	file := filepath.Join(tf.dir, "main.tf")
	harness.WriteFile(t, file, callsModules)
	harness.WriteFile(t, filepath.Join(tf.dir, "plan.tftest.hcl"), `
		mock_provider "aws" {
		  mock_data "aws_ec2_instance_type" {
		    defaults = { supported_architectures = ["arm64"] }
		  }
		  mock_data "aws_vpc" {
		    defaults = { cidr_block = "10.1.0.0/16" }
		  }
		}
		run "plan" { command = plan }`)

	tf.run("init")
	tf.run("test", "1 passed")

	text, want := callsModules, []string{}
	for i, key := range []string{`region = "eu"`, "cert_file =", "min =", "cidrs =", `url = "https://example.com/a`,
		"control =", `sha256 = "00"`, "control_nodes =", "max = 9", "internal =", `url = "https://example.com/c`,
		"user =", "address = local.id", `url = "https://example.com/d`, "path =", `name = "sites`, `zone_id = "Z2"`} {
		typo := fmt.Sprintf("typo_%d", i)
		text, want = strings.Replace(text, key, typo+" = \"x\", "+key, 1), append(want, typo)
	}

	harness.WriteFile(t, file, text)
	out, err := tf.try("validate")
	for _, typo := range want {
		// Match the error message itself, because Terraform also prints the source line, which contains the typo
		// too.
		if err == nil || !regexp.MustCompile(`(It has|have): [a-z0-9_, ]*`+typo).MatchString(out) {
			t.Errorf("terraform validate does not reject the misspelt key %s (error: %v):\n%s", typo, err, out)
		}
	}

	harness.WriteFile(t, file, strings.NewReplacer("level =", "levle =", "env =", "environment =",
		"stop_delay =", "stopdelay =", "format =", "fromat =", "vault kv get", "echo iapk_0123").Replace(callsModules))
	tf.refuses("test", "does not have: log.levle.", "does not have: audit.export.token.environment.",
		"does not have: stopdelay.", "does not have: log.fromat.", "would contain a provisioning key")
}

func TestTerraformPlansHostsBehindNAT(t *testing.T) {
	t.Parallel()
	tf := inModule(t, "hosts")
	harness.WriteFile(t, filepath.Join(tf.dir, "plan.tftest.hcl"), `
		variables {
		  trust_domain = "mesh.example.com"
		  profile      = "prod.json"
		  package      = { file = "main.tf" }
		  files        = { "apps.key" = "main.tf" }
		  config = {
		    listen = { proxy = "0.0.0.0:8443" }
		    tls    = { certificates = [{ cert_file = "/etc/apps.crt", key_file = "/etc/iapmesh/files/apps.key" }] }
		  }
		  hosts = {
		    eu-1 = { address = "eu-1.example.com", region = "eu", roles = ["control", "proxy"], host_key = "ssh-ed25519 AAAA1" }
		    `+readmeExample(t, "deploy/terraform/modules/hosts", "## Behind NAT", "hcl")+`
		  }
		}
		run "plan" {
		  command = plan
		  assert {
		    condition = jsonencode(merge(yamldecode(local.node_yaml["plant-1"]), { join = 0 })) == jsonencode({ advertise = {},
		      dial_out = true, join = 0, listen = { ops = "127.0.0.1:9464" }, name = "plant-1", region = "plant", roles = ["proxy"] })
		    error_message = local.node_yaml["plant-1"]
		  }
		  assert {
		    condition     = length(local.contents["plant-1"].files) == 0 && length(local.contents["eu-1"].files) == 1
		    error_message = "only eu-1 may get the certificate"
		  }
		  assert {
		    condition     = local.nodes["plant-1"].private_routes == "plant-*" && length(terraform_data.node["eu-1"].triggers_replace) == 3
		    error_message = "plant-1 needs a private key, and eu-1 must not be replaced"
		  }
		}`)

	tf.run("init")
	tf.run("test", "1 passed")
}
