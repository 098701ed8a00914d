package deploy_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const requireProvider = `terraform {
  required_providers {
    iapmesh = { source = "iapmesh/iapmesh" }
  }
}
`

func TestTerraformProviderLogsOnRequest(t *testing.T) {
	t.Parallel()
	tf := newTerraform(t, []string{"HOME=" + t.TempDir()}).withFastStartup()
	harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), requireProvider+`resource "iapmesh_zone" "a" { name = "a" }`)

	for _, variable := range []string{"TF_LOG", "TF_LOG_PROVIDER"} {
		logging := *tf
		logging.env = append(slices.Clone(tf.env), variable+"=trace")
		logging.run("validate", "Success", "@module=sdk.proto", "@module=sdk.framework")
	}
}

// TestTerraformPlanCost compares the CPU time of a plan without changes for 100 routes with the same plan for
// 100 terraform_data resources, which Terraform handles without a provider process. It fails if the median ratio
// misses the target.
func TestTerraformPlanCost(t *testing.T) {
	if os.Getenv("IAPMESH_PLAN_COST") == "" {
		t.Skip("make bench-terraform runs this test")
	}
	const resources, turns, aim = 100, 7, 4

	m, upstream := harness.StartMesh(t), harness.FreeAddress(t)
	applied := func(header, format string) *terraform {
		tf := newTerraform(t, m.Env)
		tf.env = slices.DeleteFunc(tf.env, func(v string) bool { // measure with the defaults that users have
			return strings.HasPrefix(v, "GOGC=") || strings.HasPrefix(v, "TF_DISABLE_PLUGIN_TLS=") ||
				strings.HasPrefix(v, "TF_LOG")
		})

		text := header
		for i := range resources {
			text += fmt.Sprintf(format, i, fmt.Sprintf(`{
  name               = "team-%[1]d"
  hosts              = ["team-%[1]d.localhost"]
  upstreams          = [{ url = "http://%[2]s" }]
  identity_providers = ["dev"]
  allow              = [{ groups = ["dev/team-%[1]d"] }]
}`, i, upstream))
		}
		harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), text)
		tf.run("init")
		tf.run("apply -auto-approve", fmt.Sprint(resources, " added"))
		return tf
	}
	routes := applied(requireProvider+fmt.Sprintf("provider \"iapmesh\" { profile = %q }\n", m.Profile),
		"resource \"iapmesh_route\" \"r%d\" %s\n")
	baseline := applied("", "resource \"terraform_data\" \"r%d\" {\n input = %s\n}\n")

	var ratios []float64
	for turn := range turns {
		cost, base := routes.emptyPlanSeconds(), baseline.emptyPlanSeconds()
		ratios = append(ratios, cost/base)
		t.Logf("turn %d: %.2f s, %.2f times the %.2f s of terraform_data", turn+1, cost, cost/base, base)
	}

	ratio := harness.Median(ratios)
	t.Logf("an empty plan for %d routes costs %.2f times as much as for terraform_data", resources, ratio)
	if ratio > aim {
		t.Errorf("target missed: want at most %d times", aim)
	}
}

// emptyPlanSeconds returns the CPU time of a plan, which must have no changes. The time includes the provider's
// processes, because Terraform waits for them.
func (tf *terraform) emptyPlanSeconds() float64 {
	tf.t.Helper()
	cmd := exec.CommandContext(tf.t.Context(), tf.program, "plan", "-no-color", "-detailed-exitcode")
	cmd.Dir, cmd.Env = tf.dir, tf.env
	if out, err := cmd.CombinedOutput(); err != nil {
		tf.t.Fatalf("terraform plan: %v\n%s", err, out)
	}
	return (cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()).Seconds()
}
