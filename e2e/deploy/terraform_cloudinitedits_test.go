package deploy_test

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const cloudInitModule = "deploy/terraform/modules/cloud-init"

// TestTerraformCloudInitExampleReplacesOneMachine changes the package and the image in the README's
// example. No running machine may change until it is replaced explicitly, because the AWS provider stops or
// replaces each instance whose user data or image changes.
func TestTerraformCloudInitExampleReplacesOneMachine(t *testing.T) {
	t.Parallel()
	tf := inModule(t, "cloud-init")
	tf.dir = filepath.Dir(tf.dir)
	tf.env = append(tf.env, "TF_REATTACH_PROVIDERS="+serveAWSSchema(t))

	module := readmeExample(t, cloudInitModule, "Configure the module", "hcl")
	module = regexp.MustCompile(`"github.com/.*"`).ReplaceAllString(module, `"./cloud-init"`)
	replace := regexp.MustCompile(`-replace='(.*)'`).FindStringSubmatch(
		readmeExample(t, cloudInitModule, "## Change or upgrade nodes", "sh"))
	if replace == nil {
		t.Fatal("the README has no command that replaces a machine")
	}

	harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), `
		variable "sha256" { default = "new-package" }
		variable "ami" { default = "new-image" }
		variable "subnet_id" { default = "subnet" }
		variable "security_group_id" { default = "group" }
		variable "instance_profile" { default = "profile" }
		output "upgraded" {
		  value = [for name, machine in aws_instance.proxy : name
		    if strcontains(machine.user_data, "new-package") || machine.ami == "new-image"]
		}
		`+strings.Replace(module, `"…"`, "var.sha256", 1)+
		readmeExample(t, cloudInitModule, "Pass the user data", "hcl"))

	harness.WriteFile(t, filepath.Join(tf.dir, "upgrade.tftest.hcl"), `
		mock_provider "aws" {}
		run "install" {
		  variables {
		    sha256 = "old-package"
		    ami    = "old-image"
		  }
		}
		run "edit" {
		  assert {
		    condition     = length(output.upgraded) == 0
		    error_message = "the edit changes running machines"
		  }
		}
		run "replace" {
		  plan_options { replace = [`+replace[1]+`] }
		  assert {
		    condition     = length(output.upgraded) == 1 && strcontains(`+replace[1]+`.user_data, "new-package")
		    error_message = "exactly one machine must get the new package"
		  }
		}`)

	tf.run("init")
	tf.run("test", "3 passed")
}

func TestCloudInitReadmeIgnoresUserDataChangesForEveryCloud(t *testing.T) {
	t.Parallel()
	readme := string(must.Get(os.ReadFile(filepath.Join("..", cloudInitModule, "README.md"))))

	rows := regexp.MustCompile("(?m)^\\| (\\w+) \\| `(\\w+) = .*module.proxy.user_data.*$").
		FindAllStringSubmatch(readme, -1)
	if len(rows) == 0 {
		t.Fatal("the README has no table of clouds")
	}

	for _, row := range rows {
		if !strings.Contains(row[0], "| `["+row[2]) {
			t.Errorf("the row for %s does not ignore changes to %s", row[1], row[2])
		}
	}
}
