package deploy_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

type plannedHosts map[string]map[string]any

func plannedHost(id string, roles ...string) map[string]any {
	return map[string]any{"address": id + ".example.com", "region": "eu", "roles": roles,
		"host_key": "ssh-ed25519 AAAA" + id}
}

// appliedHosts applies modules/hosts with a stub rollout script that only reads its spec. The returned
// function set replaces the hosts variable.
func appliedHosts(t *testing.T, hosts plannedHosts) (tf *terraform, set func(plannedHosts)) {
	t.Helper()
	tf = inModule(t, "hosts")
	tf.env = append(tf.env, "HOME=/home/ana")
	harness.WriteFile(t, filepath.Join(tf.dir, "scripts/mesh.sh"), `set -e; [ "$1" = rollout ] || exit 0
		work=$PWD; . scripts/hosts.sh; read_spec; echo "read $(wc -w <<<"$names") hosts"`)
	set = func(hosts plannedHosts) {
		text, err := json.Marshal(map[string]any{"hosts": hosts, "trust_domain": "mesh.example.com",
			"profile": "~/prod.json", "package": map[string]string{"file": "main.tf"}})
		if err != nil {
			t.Fatal(err)
		}
		harness.WriteFile(t, filepath.Join(tf.dir, "terraform.tfvars.json"), string(text))
	}

	set(hosts)
	harness.WriteFile(t, filepath.Join(tf.dir, "outputs.tf"), "") // only a root module keeps its outputs in the state
	tf.run("init")
	tf.run("apply -auto-approve", fmt.Sprintf("read %d hosts", len(hosts)))
	awaitNextSecond(t)
	return tf, set
}

// awaitNextSecond waits until the clock's second changes, so that the next plan has a different timestamp
// from the last one, as it would for a real user.
func awaitNextSecond(t *testing.T) {
	t.Helper()
	applied := time.Now().Unix()
	harness.Eventually(t, harness.ReadyWithin, "the clock has advanced to the next second", func() error {
		if time.Now().Unix() == applied {
			return errors.New("it is the same second")
		}
		return nil
	})
}

func TestReleaseRejectsDestructivePlans(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform", "jq")
	before := plannedHosts{"ctl": plannedHost("a", "control"), "log": plannedHost("b", "aggregator", "proxy")}
	tf, set := appliedHosts(t, before)
	tf.env = append(tf.env, "HOME=/home/bob")
	tf.run("plan -detailed-exitcode")

	change := func(name string, host map[string]any) {
		hosts := maps.Clone(before)
		hosts[name] = host
		set(hosts)
	}

	change("log", plannedHost("b", "aggregator"))
	tf.refuses("plan", losesProxies)
	tf.run("plan -var=skip_plan_checks=true")
	change("log", plannedHost("b", "proxy"))
	tf.refuses("plan", "would lose its audit log")
	tf.run("plan -var=skip_plan_checks=true")

	change("log", plannedHost("c", "aggregator", "proxy"))
	tf.refuses("plan", "would lose its audit log")

	change("ctl", plannedHost("a", "control", "proxy"))
	tf.refuses("plan", "it is the only control node")
	change("ctl", plannedHost("c", "control"))
	tf.refuses("plan", "would lose its quorum")

	tf.run("destroy -auto-approve")
}

func TestReleaseKeepsControlQuorumInAWS(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform")
	tf := inModule(t, "mesh")
	for _, file := range []string{"main.tf", "outputs.tf", "versions.tf"} { // control.tf needs no provider
		harness.WriteFile(t, filepath.Join(tf.dir, file), "")
	}
	if err := os.RemoveAll(filepath.Join(tf.dir, "tests")); err != nil {
		t.Fatal(err)
	}

	set := func(controlNodes string) {
		harness.WriteFile(t, filepath.Join(tf.dir, "terraform.tfvars"), `domain = "mesh.example.com"
			zone_id = "Z"
			hosts = {}
			package = {url = "https://example.com/iapmesh.deb", sha256 = "00"}
			first_region = "eu"
			regions = {eu = {vpc_id = "v", proxies = {}, load_balancer = {}, control_nodes = {`+controlNodes+"}}}")
	}

	set(`a = "1", b = "2", c = "3"`)
	tf.run("init")
	tf.run("apply -auto-approve")
	awaitNextSecond(t)

	tf.refuses("plan -var=domain=other.example.com", "domain cannot change")
	set(`a = "1", b = "2", c = "9", d = "4", e = "5"`)
	tf.run("plan")

	set(`a = "1", b = "2", d = "4", e = "5", f = "6"`)
	tf.refuses("plan -var=skip_plan_checks=true", "delete 1 of 3 control disks")

	set(`a = "1", b = "9", c = "9"`)
	tf.refuses("plan", "Only 1 of 3 control nodes")
	tf.run("plan -var=skip_plan_checks=true")

	tf.run("destroy -auto-approve")
}

// The module must compress its spec: the spec of 100 hosts is otherwise too large for an environment
// variable.
func TestReleasePlansManyHosts(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform", "jq")
	hosts := plannedHosts{"ctl": plannedHost("ctl", "control")}
	for i := range 99 {
		hosts[fmt.Sprint("px-", i)] = plannedHost(fmt.Sprint("px", i), "proxy")
	}
	appliedHosts(t, hosts)
}
