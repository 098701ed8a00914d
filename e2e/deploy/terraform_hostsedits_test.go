package deploy_test

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// hostsModuleInputs has three control nodes, a private site with two proxies, and a dial-out site with one.
const hostsModuleInputs = `{
	"trust_domain": "mesh.example.com", "entrance": "sites.example.com", "profile": "prod.json",
	"package": {"url": "https://example.com/1.deb", "sha256": "01"},
	"files": {"apps.crt": "README.md"},
	"config": {"tls": {"certificates": [{"cert_file": "/etc/iapmesh/files/apps.crt", "key_file": "/k"}]}},
	"hosts": {
		"a": {"address": "a.test", "host_key": "ssh-ed25519 A", "region": "eu",
			"roles": ["control", "proxy", "aggregator"]},
		"b": {"address": "b.test", "host_key": "ssh-ed25519 B", "region": "us", "roles": ["control"]},
		"c": {"address": "c.test", "host_key": "ssh-ed25519 C", "region": "ap", "roles": ["control"]},
		"s1": {"address": "s1.test", "host_key": "ssh-ed25519 S1", "region": "plant", "roles": ["proxy"],
			"dial_out": true, "private_routes": "plant-*"},
		"s2": {"address": "s2.test", "host_key": "ssh-ed25519 S2", "region": "plant", "roles": ["proxy"],
			"dial_out": true, "private_routes": "plant-*"},
		"solo": {"address": "solo.test", "host_key": "ssh-ed25519 O", "region": "ship", "roles": ["proxy"],
			"dial_out": true}
	}
}`

// hostsEdit is an edit of hostsModuleInputs and its effects.
type hostsEdit struct {
	name string
	// set maps the paths of inputs to JSON values. "hosts.a,b.region" sets the region of two hosts. The value
	// null deletes an input, and a value such as "@a" moves the host a to the path.
	set      map[string]string
	flags    string
	stops    string   // part of the error with which the plan must fail
	loses    string   // part of an error that a confirmation lifts; the other fields assume the confirmation
	warnings []string // the beginning of each warning, in order
	steps    []string // the beginning of each line that testdata/hosts-rollout.sh logs
}

const (
	losesQuorumByKeys = "Half or more of the control nodes get a new host key"
	losesLogByKeys    = "Every aggregator gets a new host key"
	losesSite         = "A site keeps none of its proxies"
	losesProxies      = "This module keeps none of the proxies"
	changesPrivacy    = "A host gains or loses private_routes"
	warnsOfOnlyProxy  = "These hosts must restart or rejoin"
)

func rejoinSteps(hosts string) []string {
	return []string{"in_turn prepare_rejoin " + hosts + "\n", "in_turn rejoin " + hosts + "\n"}
}

func restartSteps(hosts string) []string { return []string{"in_turn restart " + hosts + "\n"} }

func hostsEdits() []hostsEdit {
	type set = map[string]string
	const newSiteProxy = `{"address": "n.test", "host_key": "ssh-ed25519 N", "region": "%s", "roles": ["proxy"],
		"dial_out": true}`
	onlyProxy := []string{warnsOfOnlyProxy}

	return []hostsEdit{
		{name: "how Terraform connects and waits", set: set{"ssh.user": `"admin"`, "ssh.port": `"2222"`,
			"ssh.identity_file": `"id"`, "ssh.known_hosts_file": `"known"`, "ssh.config_file": `"config"`,
			"hosts.a,solo.ssh_address": `"jump.test"`, "hosts.b.ssh_port": "22", "hosts.c.ssh_user": `"root"`,
			"profile": `"moved.json"`, "timeout_seconds": "60", "skip_plan_checks": "true"}},
		{name: "a mirror of the same package", set: set{"package.url": `"https://mirror.example.com/1.deb"`}},
		{name: "a new package", set: set{"package.sha256": `"02"`},
			warnings: onlyProxy, steps: restartSteps("a b c s1 s2 solo")},
		{name: "a local package", set: set{"package.file": `"main.tf"`, "package.url,sha256": "null"},
			warnings: onlyProxy, steps: restartSteps("a b c s1 s2 solo")},
		{name: "a canary package", set: set{"hosts.b,s1.package": `{"file": "main.tf"}`},
			steps: restartSteps("b s1")},
		{name: "a longer stop_delay", set: set{"config.stop_delay": `"5m"`},
			warnings: onlyProxy, steps: restartSteps("a b c s1 s2 solo")},
		{name: "a drain_timeout", set: set{"config.drain_timeout": `"1h"`},
			warnings: onlyProxy, steps: restartSteps("a b c s1 s2 solo")},
		{name: "a misspelled config", set: set{"config.stopdelay": `"5m"`}, stops: "does not have: stopdelay"},
		{name: "a host's config", set: set{"hosts.s1,s2.config": `{"log": {"level": "debug"}}`},
			steps: restartSteps("s1 s2")},
		{name: "a renewed certificate", set: set{"files": `{"apps.crt": "main.tf"}`},
			steps: restartSteps("a b c")},
		{name: "another entrance", set: set{"entrance": `"tunnel.example.com"`},
			warnings: onlyProxy, steps: restartSteps("s1 s2 solo")},
		{name: "an HTTP proxy", set: set{"hosts.s1,s2.https_proxy": `"http://proxy.test:3128"`},
			steps: restartSteps("s1 s2")},
		{name: "another trust domain", set: set{"trust_domain": `"other.example.com"`},
			stops: "cannot change its trust domain"},
		{name: "an expired confirmation", stops: "has expired", set: set{"hosts.solo": "null",
			"accept_loss": `{"sites without s1, s2": "2020-01-01T00:00:00Z"}`}},
		{name: "join instead of create", set: set{"trust_domain": "null", "join_addresses": `["x.test:7443"]`},
			steps: []string{"together refresh a b c\n"}},

		{name: "new addresses", set: set{"hosts.b.address": `"b2.test"`, "hosts.solo.address": `"o2.test"`},
			steps: []string{"together refresh a c\n", "in_turn restart b\n"}},
		{name: "a few new host keys", set: set{"hosts.b,solo.host_key": `"ssh-ed25519 NEW"`}},
		{name: "new host keys for most control nodes", set: set{"hosts.b,c.host_key": `"ssh-ed25519 NEW"`},
			loses: losesQuorumByKeys},
		{name: "skip_plan_checks does not accept a loss", loses: losesQuorumByKeys,
			set: set{"hosts.b,c.host_key": `"ssh-ed25519 NEW"`, "skip_plan_checks": "true"}},
		{name: "a new host key for the only aggregator", set: set{"hosts.a.host_key": `"ssh-ed25519 NEW"`},
			loses: losesLogByKeys},
		{name: "machine IDs instead of host keys", loses: losesQuorumByKeys,
			set: set{"hosts.a,b,c.host_key": "null", "hosts.a,b,c.machine_id": `"i-1"`}},
		{name: "a refresh with a new machine ID", flags: "-refresh-only",
			set: set{"hosts.b.host_key": "null", "hosts.b.machine_id": `"i-1"`}},
		{name: "both a machine ID and a host key", set: set{"hosts.b.machine_id": `"i-1"`},
			stops: "cannot have both machine_id and host_key"},
		{name: "an empty machine ID", set: set{"hosts.b.host_key": "null", "hosts.b.machine_id": `""`},
			stops: "machine_id must be a string that is not empty"},
		{name: "another machine for the only aggregator",
			set:   set{"hosts.a.address": `"a2.test"`, "hosts.a.host_key": `"ssh-ed25519 NEW"`},
			stops: "would lose its audit log"},
		{name: "another machine for a site's only proxy", warnings: onlyProxy,
			set: set{"hosts.solo.address": `"o2.test"`, "hosts.solo.host_key": `"ssh-ed25519 NEW"`}},
		{name: "control nodes move", set: set{"hosts.b,c.region": `"sa"`}, steps: rejoinSteps("b c")},
		{name: "an invalid region", set: set{"hosts.s2.region": `"Plant"`}, stops: "lower-case DNS label"},
		{name: "new roles", set: set{"hosts.b,c.roles": `["control", "proxy"]`}, steps: rejoinSteps("b c")},
		{name: "an invalid role", set: set{"hosts.b.roles": `["contrl"]`}, stops: "roles must be a list"},
		{name: "all control nodes are renamed", set: set{"hosts.x": "@a", "hosts.y": "@b", "hosts.z": "@c"},
			stops: "would lose its quorum"},
		{name: "the last public proxy loses its role", set: set{"hosts.a.roles": `["control", "aggregator"]`},
			loses: losesProxies, steps: append([]string{"in_turn keep_log a\n"}, rejoinSteps("a")...)},
		{name: "another module has the proxies and aggregators",
			set:   set{"hosts.x": "@a", "skip_plan_checks": "true"},
			steps: []string{"remove a\n", "in_turn join_mesh x\n", "together refresh b c\n"}},

		{name: "new private_routes", set: set{"hosts.s1,s2.private_routes": `"plant-*,lab-*"`},
			steps: rejoinSteps("s1 s2")},
		{name: "a space in private_routes", set: set{"hosts.s2.private_routes": `"plant-*, lab-*"`},
			stops: "without spaces or slashes"},
		{name: "a site stops dialing out", set: set{"hosts.s1,s2.dial_out": "null"}, steps: rejoinSteps("s1 s2")},
		{name: "a site stops being private", set: set{"hosts.s1,s2.private_routes": "null"},
			stops: changesPrivacy},
		{name: "a site becomes private", set: set{"hosts.solo.private_routes": `"ship-*"`},
			stops: changesPrivacy},
		{name: "a site becomes private with -replace", set: set{"hosts.solo.private_routes": `"ship-*"`},
			flags: `-replace=terraform_data.node["solo"]`, loses: losesSite,
			steps: []string{"remove solo\n", "together join_mesh solo\n"}},
		{name: "a site's region is renamed", set: set{"hosts.s1,s2.region": `"works"`},
			loses: losesSite, steps: rejoinSteps("s1 s2")},
		{name: "one host of a site is renamed", set: set{"hosts.t1": "@s1"},
			steps: []string{"remove s1\n", "together join_mesh t1\n"}},
		{name: "all hosts of a site are renamed", set: set{"hosts.t1": "@s1", "hosts.t2": "@s2"},
			loses: losesSite, steps: []string{"remove s", "remove s", "together join_mesh t1 t2\n"}},
		{name: "a site is removed", set: set{"hosts.solo": "null"},
			loses: losesSite, steps: []string{"remove solo\n"}},
		{name: "a site is added", set: set{"hosts.n": fmt.Sprintf(newSiteProxy, "lab")},
			steps: []string{"together join_mesh n\n"}},
		{name: "a second proxy joins before the first restarts",
			set:   set{"hosts.n": fmt.Sprintf(newSiteProxy, "ship"), "hosts.solo.config": `{"stop_delay": "1s"}`},
			steps: []string{"together join_mesh n\n", "in_turn restart solo\n"}},
	}
}

// setInputs changes the JSON object of a module's variables. See hostsEdit.set.
func setInputs(object map[string]any, path, value string) {
	keys, rest, nested := strings.Cut(path, ".")
	for key := range strings.SplitSeq(keys, ",") {
		switch {
		case nested:
			if object[key] == nil {
				object[key] = map[string]any{}
			}
			setInputs(object[key].(map[string]any), rest, value)
		case value == "null":
			delete(object, key)
		case value[0] == '@':
			object[key] = object[value[1:]]
			delete(object, value[1:])
		default:
			object[key] = json.RawMessage(value)
		}
	}
}

// writeHostsInputs writes hostsModuleInputs with the given changes, and clears the log of rollout steps.
func writeHostsInputs(tf *terraform, set map[string]string) {
	var inputs map[string]any
	must.Do(tf.t, json.Unmarshal([]byte(hostsModuleInputs), &inputs))
	for path, value := range set {
		setInputs(inputs, path, value)
	}

	text := must.Get(json.Marshal(inputs))
	harness.WriteFile(tf.t, filepath.Join(tf.dir, "terraform.tfvars.json"), string(text))
	harness.WriteFile(tf.t, filepath.Join(tf.dir, "steps"), "")
}

// simulatedHosts returns a copy of the hosts module whose rollout script is replaced by
// testdata/hosts-rollout.sh. If from is not nil, the copy starts with from's state and simulated machines.
func simulatedHosts(t *testing.T, from *terraform) *terraform {
	t.Helper()
	if _, err := exec.LookPath("jq"); err != nil {
		harness.Lacks(t, "jq")
	}

	tf := inModule(t, "hosts")
	must.Do(t, harness.Exec("cp", "testdata/hosts-rollout.sh", filepath.Join(tf.dir, "scripts/mesh.sh")))
	if from == nil {
		return tf
	}
	for _, name := range []string{".terraform", "terraform.tfstate", "applied.json", "machines"} {
		must.Do(t, harness.Exec("cp", "-r", filepath.Join(from.dir, name), tf.dir))
	}
	return tf
}

func deployHostsInputs(tf *terraform) {
	writeHostsInputs(tf, nil)
	tf.run("init")
	wantHostsWarnings(tf, "apply -auto-approve")
	awaitNextSecond(tf.t)
}

// wantHostsWarnings runs a command that must succeed with exactly these warnings.
func wantHostsWarnings(tf *terraform, command string, want ...string) {
	tf.t.Helper()
	out, err := tf.try(strings.Fields(command)...)
	if err != nil {
		tf.t.Fatalf("terraform %s: %v\n%s", command, err, out)
	}

	_, warned, found := strings.Cut(out, "Warning: ")
	var got []string
	if strings.Contains(warned, warnsOfOnlyProxy) {
		got = append(got, warnsOfOnlyProxy)
	}
	if !slices.Equal(got, want) || found != (len(want) > 0) {
		tf.t.Errorf("terraform %s: warnings = %q, want %q:\n%.1500s", command, got, want, warned)
	}
}

const confirmationFile = "confirmation.auto.tfvars"

// confirmLoss runs a command that must be refused with want, and saves the confirmation that it prints as a
// variable of the following commands.
func (tf *terraform) confirmLoss(command, want string) {
	tf.t.Helper()
	harness.WriteFile(tf.t, filepath.Join(tf.dir, confirmationFile), tf.wantLoss(command, want))
}

// wantLoss runs a command that must be refused with want, and returns the confirmation that it prints.
func (tf *terraform) wantLoss(command, want string) string {
	tf.t.Helper()
	out, err := tf.try(strings.Fields(command)...)
	confirmation := printedConfirmation.FindString(out)
	if err == nil || !strings.Contains(out, want) || confirmation == "" {
		tf.t.Fatalf("terraform %s: %v, want the error %q with a confirmation:\n%s", command, err, want, out)
	}
	return confirmation
}

func (e hostsEdit) check(tf *terraform) {
	t := tf.t
	t.Helper()
	writeHostsInputs(tf, e.set)
	if e.stops != "" {
		tf.refuses("plan", e.stops)
		return
	}
	if e.loses != "" {
		tf.confirmLoss("plan "+e.flags, e.loses)
	}

	wantHostsWarnings(tf, "apply -auto-approve "+e.flags, e.warnings...)
	steps := slices.Collect(strings.Lines(string(must.Get(os.ReadFile(filepath.Join(tf.dir, "steps"))))))
	if !slices.EqualFunc(steps, e.steps, strings.HasPrefix) {
		t.Errorf("rollout steps (-want +got):\n%s", cmp.Diff(e.steps, steps))
	}

	if len(e.warnings) > 0 || e.loses != "" {
		awaitNextSecond(t)
		_ = os.Remove(filepath.Join(tf.dir, confirmationFile)) // an applied edit needs no confirmation
		wantHostsWarnings(tf, "plan -detailed-exitcode")
	}
}

// TestHostsModuleRefusesUnsafeEditsToAnyInput checks the rule for edits: an edit keeps the quorum, the audit
// log and a proxy for each site and for users, or else the plan fails.
func TestHostsModuleRefusesUnsafeEditsToAnyInput(t *testing.T) {
	t.Parallel()
	deployed := simulatedHosts(t, nil)
	deployHostsInputs(deployed)

	for _, edit := range hostsEdits() {
		t.Run(edit.name, func(t *testing.T) {
			t.Parallel()
			edit.check(simulatedHosts(t, deployed))
		})
	}
}

func TestHostsEditTableCoversEveryModuleInput(t *testing.T) {
	t.Parallel()
	text := string(must.Get(os.ReadFile("../deploy/terraform/modules/hosts/variables.tf")))

	var inputs []string
	for _, match := range regexp.MustCompile(`(?m)^variable "(\w+)"`).FindAllStringSubmatch(text, -1) {
		inputs = append(inputs, match[1])
	}

	// The validations list the keys that each object accepts.
	for prefix, list := range map[string]string{
		"hosts.":   `setsubtract\(keys\(host\), \[([^]]+)\]`,
		"ssh.":     `setsubtract\(keys\(var.ssh\), \[([^]]+)\]`,
		"package.": `contains\(\[([^]]+)\], join\(" ", keys\(var.package`,
	} {
		match := regexp.MustCompile(list).FindStringSubmatch(text)
		if match == nil {
			t.Fatalf("variables.tf has no list of keys that matches %s", list)
		}
		for _, key := range regexp.MustCompile(`\w+`).FindAllString(match[1], -1) {
			inputs = append(inputs, prefix+key)
		}
	}

	edited := map[string]bool{}
	for _, edit := range hostsEdits() {
		for path := range edit.set {
			parts := strings.Split(path, ".")
			edited[parts[0]] = true
			edited[parts[0]+"."+parts[len(parts)-1]] = true
		}
	}

	for _, input := range inputs {
		if !edited[input] {
			t.Errorf("hostsEdits has no row that changes the input %s; add one", input)
		}
	}
}

// In a state written by release 0.7, the hosts of sites have more replacement triggers than other hosts.
// Upgrading the module must not replace them.
func TestTerraformUpgradesHostsModuleFrom07(t *testing.T) {
	t.Parallel()
	released := simulatedHosts(t, nil)
	files := must.Get(filepath.Glob(harness.DeployFilesOf(t, "0.7") + "/deploy/terraform/modules/hosts/*.tf"))
	must.Do(t, os.Remove(filepath.Join(released.dir, "proxies.tf")),
		os.Remove(filepath.Join(released.dir, "hostkeys.tf")),
		harness.Exec("cp", append(files, released.dir)...))

	deployHostsInputs(released)
	upgraded := func(t *testing.T) *terraform {
		t.Helper()
		tf := simulatedHosts(t, released)
		tf.run("get")
		return tf
	}

	t.Run("unchanged inputs only add the records for checks", func(t *testing.T) {
		t.Parallel()
		tf := upgraded(t)
		writeHostsInputs(tf, nil)

		for _, change := range plannedChanges(tf, "") {
			if !regexp.MustCompile(`^create (trust_domain|destroy_guard|refusal|fact\[.*)$`).MatchString(change) {
				t.Errorf("unexpected planned change %q, want only new records for checks", change)
			}
		}
	})

	for _, edit := range []hostsEdit{
		{name: "unchanged inputs"},
		{name: "a refresh", flags: "-refresh-only"},
		{name: "new host keys", set: map[string]string{"hosts.a,b,c.host_key": `"ssh-ed25519 NEW"`},
			loses: losesQuorumByKeys},
		{name: "new private_routes", set: map[string]string{"hosts.s1,s2.private_routes": `"lab-*"`},
			steps: rejoinSteps("s1 s2")},
		{name: "a site stops dialing out", set: map[string]string{"hosts.s1,s2.dial_out": "false"},
			steps: rejoinSteps("s1 s2")},
		{name: "a site becomes private", set: map[string]string{"hosts.solo.private_routes": `"ship-*"`},
			stops: changesPrivacy},
	} {
		t.Run(edit.name, func(t *testing.T) {
			t.Parallel()
			edit.check(upgraded(t))
		})
	}
}

// A new machine's address and host key are unknown during the plan, and config may be sensitive.
func TestTerraformHostsWarningsIgnoreUnknownValues(t *testing.T) {
	t.Parallel()
	tf := simulatedHosts(t, nil)
	tf.dir = filepath.Dir(tf.dir)
	harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), `
		variable "machines" { default = "a" }
		resource "terraform_data" "machine" { for_each = toset(split(",", var.machines)) }
		module "mesh" {
		  source       = "./hosts"
		  trust_domain = "mesh.example.com"
		  profile      = "prod.json"
		  package      = { file = "main.tf" }
		  files        = { "apps.crt" = "main.tf" }
		  config       = { log = { level = sensitive("info") } }
		  hosts = merge({ for name, machine in terraform_data.machine : name => {
		    address = machine.id, host_key = "ssh-ed25519 A ${machine.id}", region = "r${machine.id}"
		    roles   = ["control", "proxy"]
		  } }, {
		    solo = { address = "o.test", host_key = "ssh-ed25519 O", region = "ship", roles = ["proxy"],
		      dial_out = true }
		  })
		}`)
	tf.run("init")

	wantHostsWarnings(tf, "apply -auto-approve")
	awaitNextSecond(t)
	wantHostsWarnings(tf, "plan -var=machines=a,b")
}
