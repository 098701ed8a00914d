package deploy_test

import (
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/crypto/ssh"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// machinesConfig creates machines and a mesh in one run. As in a cloud, the addresses are reserved, and the ID
// of a new machine is unknown during the plan.
const machinesConfig = `
	variable "controls" { default = "a,b,c" }
	variable "aggregators" { default = "a,b" }
	variable "image" { default = "1" }
	variable "skip" { default = false }
	variable "accept_loss" { default = {} }

	locals {
	  hosts = merge({ for name in split(",", var.controls) : name => {
	    region = name
	    roles  = concat(["control"], contains(split(",", var.aggregators), name) ? ["aggregator"] : [])
	  } }, {
	    web = { region = "a", roles = ["proxy"] }
	    s1  = { region = "plant", roles = ["proxy"], dial_out = true }
	    s2  = { region = "plant", roles = ["proxy"], dial_out = true }
	  })
	}

	resource "terraform_data" "network" {}

	resource "terraform_data" "machine" {
	  for_each         = toset(keys(local.hosts))
	  triggers_replace = var.image

	  provisioner "local-exec" {
	    when    = destroy
	    command = "rm -rf machines/${each.key}; echo destroy ${each.key} >>steps"
	  }
	}

	module "mesh" {
	  source           = "./hosts"
	  trust_domain     = "mesh.example.com"
	  profile          = "prod.json"
	  package          = { url = "https://example.com/1.deb", sha256 = "01" }
	  skip_plan_checks = var.skip
	  accept_loss      = var.accept_loss
	  hosts = { for name, host in local.hosts : name => merge(host, {
	    address = "${name}.test", machine_id = terraform_data.machine[name].id
	  }) }
	}`

// replaceFlags returns the flags that replace the given machines of machinesConfig.
func replaceFlags(names ...string) string {
	var flags string
	for _, name := range names {
		flags += fmt.Sprintf(" -replace=terraform_data.machine[%q]", name)
	}
	return flags
}

// plannedChanges returns the changes of a plan, such as "create rollout".
func plannedChanges(tf *terraform, flags string) []string {
	tf.t.Helper()
	tf.run("plan -out=plan " + flags)

	var plan struct {
		Resources []struct {
			Address string
			Change  struct{ Actions []string }
		} `json:"resource_changes"`
	}
	must.Do(tf.t, json.Unmarshal([]byte(must.Get(tf.try("show", "-json", "plan"))), &plan))

	var changes []string
	for _, resource := range plan.Resources {
		if actions := strings.Join(resource.Change.Actions, "+"); actions != "no-op" {
			_, name, _ := strings.Cut(resource.Address, "terraform_data.")
			changes = append(changes, actions+" "+name)
		}
	}
	return changes
}

// takeSteps returns the steps that the simulated module and machines have logged since the last call.
func takeSteps(tf *terraform) []string {
	file := filepath.Join(tf.dir, "steps")
	steps := strings.FieldsFunc(string(must.Get(os.ReadFile(file))), func(r rune) bool { return r == '\n' })
	harness.WriteFile(tf.t, file, "")
	return steps
}

func TestTerraformReplacesMachinesOneAtATime(t *testing.T) {
	t.Parallel()
	tf := simulatedHosts(t, nil)
	tf.dir = filepath.Dir(tf.dir)
	harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), machinesConfig)
	tf.run("init")
	tf.run("import terraform_data.network net-1") // evaluates the module before it has any resources

	wantHostsWarnings(tf, "apply -auto-approve")
	awaitNextSecond(t)
	wantHostsWarnings(tf, "plan -detailed-exitcode")
	takeSteps(tf)

	t.Log("unsafe replacements stop before any machine is destroyed")
	const losesQuorum = "replaces the machines of these control nodes"
	for flags, want := range map[string]string{
		"-var=image=2":         losesQuorum,
		replaceFlags("b", "c"): "its quorum and its data: b, c. Replace one machine in each apply",
		replaceFlags("b", "c") + " -var=controls=a,b,c,d,e": losesQuorum,
		replaceFlags("b") + " -var=controls=a,b":            "Add control nodes until there are three",
		replaceFlags("a") + " -var=aggregators=a":           "would lose its audit log",
		"-var=skip=true -var=image=2":                       losesQuorum,
		replaceFlags("s1", "s2"):                            losesSite,
		replaceFlags("web"):                                 losesProxies,
	} {
		tf.refuses("apply -auto-approve "+flags, want)
	}
	if steps := takeSteps(tf); len(steps) > 0 {
		t.Fatalf("steps of the refused plans = %q, want none", steps)
	}

	t.Log("a destroy that the environment does not confirm changes nothing, even in the state")
	tf.refuses(`destroy -auto-approve -target=terraform_data.machine["c"]`, "confirm_destroy")
	wantHostsWarnings(tf, "plan -detailed-exitcode")

	t.Log("safe edits and confirmed edits pass")
	wantHostsWarnings(tf, "plan -var=controls=a,b,c,d,e,f,g")
	wantHostsWarnings(tf, "plan -refresh-only -var=controls=a,b")
	tf.confirmLoss("plan -var=image=2", losesQuorum)
	tf.run("plan -var=image=2")
	tf.refuses("plan"+replaceFlags("b", "c"), losesQuorum)
	must.Do(t, os.Remove(filepath.Join(tf.dir, confirmationFile)))

	t.Log("the machine of b is not replaced while the mesh needs it, and the failed attempt does not count as a replacement")
	needed := *tf
	needed.env = append(slices.Clone(tf.env), "NEEDED=b")
	needed.refuses("apply -auto-approve"+replaceFlags("b"), "local-exec provisioner error")
	awaitNextSecond(t)

	t.Log("a replaced machine rejoins, and only its host key is pinned again")
	changes := plannedChanges(tf, replaceFlags("a"))
	pinned := slices.DeleteFunc(changes, func(change string) bool { return !strings.Contains(change, "host_key[") })
	if want := []string{`delete+create host_key["a"]`}; !slices.Equal(pinned, want) {
		t.Errorf("planned changes to host keys = %q, want %q", pinned, want)
	}
	wantHostsWarnings(tf, "apply plan")
	want := []string{"retire a", "destroy a", "in_turn join_mesh a"}
	if steps := takeSteps(tf); !slices.Equal(steps, want) {
		t.Errorf("steps of the machine replacement = %q, want %q", steps, want)
	}

	t.Log("a node leaves before its machine is destroyed")
	awaitNextSecond(t)
	wantHostsWarnings(tf, "apply -auto-approve -var=controls=a,b")
	if steps := takeSteps(tf); len(steps) < 2 || steps[0] != "remove c" || steps[1] != "destroy c" {
		t.Errorf("steps = %q, want the removal of node c, and then of its machine", steps)
	}
	tf.env = append(tf.env, "IAPMESH_DESTROY=mesh.example.com")
	tf.run("destroy -auto-approve -var=controls=a,b")
	if steps := takeSteps(tf); steps[0] != "destroy" {
		t.Errorf("steps = %q, want the mesh destroyed first", steps)
	}
}

// Five control nodes survive the loss of two, unless a third is down, which the plan cannot see.
func TestTerraformRefusesToReplaceTwoOfFiveControlMachines(t *testing.T) {
	t.Parallel()
	tf := simulatedHosts(t, nil)
	tf.dir = filepath.Dir(tf.dir)
	harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), machinesConfig)
	harness.WriteFile(t, filepath.Join(tf.dir, "terraform.tfvars"), `controls = "a,b,c,d,e"`)
	tf.run("init")
	tf.run("apply -auto-approve")
	awaitNextSecond(t)

	tf.refuses("plan"+replaceFlags("c", "d"), "c, d. Replace one machine in each apply")
}

// sshMachine is an SSH server that accepts every login once it has booted, and runs no commands.
type sshMachine struct {
	port int

	mu      sync.Mutex
	key     ssh.Signer
	booting int // how many more logins the server refuses; its host key changes after each refusal
	logins  int
}

func newHostKey() ssh.Signer {
	_, key, _ := ed25519.GenerateKey(nil)
	return must.Get(ssh.NewSignerFromKey(key))
}

func startSSHMachine(t *testing.T, booting int) *sshMachine {
	t.Helper()
	listener := must.Get(net.Listen("tcp", "127.0.0.1:0"))
	t.Cleanup(func() { _ = listener.Close() })

	m := &sshMachine{port: listener.Addr().(*net.TCPAddr).Port, key: newHostKey(), booting: booting}
	go func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			go m.serve(conn)
		}
	}()
	return m
}

func (m *sshMachine) serve(conn net.Conn) {
	defer conn.Close()
	config := &ssh.ServerConfig{NoClientAuth: true}
	config.NoClientAuthCallback = func(ssh.ConnMetadata) (*ssh.Permissions, error) { return nil, m.logIn() }
	// Without a second method, the server would hang up instead of denying the login.
	config.PasswordCallback = func(ssh.ConnMetadata, []byte) (*ssh.Permissions, error) {
		return nil, errors.ErrUnsupported
	}
	m.mu.Lock()
	config.AddHostKey(m.key)
	m.mu.Unlock()

	_, channels, requests, err := ssh.NewServerConn(conn, config)
	if err != nil {
		return
	}
	go ssh.DiscardRequests(requests)
	for channel := range channels {
		_ = channel.Reject(ssh.Prohibited, "this machine runs no commands")
	}
}

func (m *sshMachine) logIn() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.booting > 0 {
		m.booting--
		m.key = newHostKey()
		return errors.New("the machine is booting")
	}

	m.logins++
	return nil
}

// rebuild gives the machine a new host key, and lets it accept logins.
func (m *sshMachine) rebuild() {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.key, m.booting, m.logins = newHostKey(), 0, 0
}

func (m *sshMachine) state() (hostKey string, logins int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return strings.TrimSpace(string(ssh.MarshalAuthorizedKey(m.key.PublicKey()))), m.logins
}

// This test uses the module's real scripts and the OpenSSH client to log in to fake machines.
func TestTerraformPinsHostKeyOfFirstLogin(t *testing.T) {
	t.Parallel()
	for _, program := range []string{"jq", "ssh"} {
		if _, err := exec.LookPath(program); err != nil {
			harness.Lacks(t, program)
		}
	}

	tf, bin := inModule(t, "hosts"), t.TempDir()
	must.Do(t, os.Symlink(harness.Binary(t), filepath.Join(bin, "iapmesh")))
	tf.env = append(tf.env, "PATH="+bin+":"+os.Getenv("PATH"), "SSH_AUTH_SOCK=")
	slow, stuck := startSSHMachine(t, 1), startSSHMachine(t, 1000)

	configure := func(slowID string) {
		harness.WriteFile(t, filepath.Join(tf.dir, "terraform.tfvars"), fmt.Sprintf(`
			trust_domain    = "mesh.example.com"
			profile         = "prod.json"
			package         = { file = "main.tf" }
			ssh             = { config_file = "/dev/null" }
			timeout_seconds = 3
			hosts = { for name, machine in { slow = [%q, %d], stuck = ["i-9", %d] } : name => {
			  address = "${name}.test", ssh_address = "127.0.0.1", ssh_port = machine[1]
			  region  = "eu", roles = ["control"], machine_id = machine[0]
			} }`, slowID, slow.port, stuck.port))
	}
	const pinKeys = "apply -auto-approve -target=terraform_data.host_key"
	wantPinned := func(name string, machine *sshMachine) {
		t.Helper()
		key, _ := machine.state()
		tf.run(fmt.Sprintf("state show terraform_data.host_key[%q]", name), key)
	}
	changeComputer := func() {
		must.Do(t, os.RemoveAll(filepath.Join(tf.dir, ".terraform")))
		tf.run("init")
	}

	t.Log("one machine never accepts a login, and another computer repeats the apply")
	configure("i-1")
	tf.run("init")
	tf.refuses(pinKeys, "stuck: waited 3 s for the new machine", "Is your key in your SSH agent")
	changeComputer()
	stuck.rebuild()
	tf.run(pinKeys, "trusting the host key of its first login: SHA256:")
	wantPinned("slow", slow)
	wantPinned("stuck", stuck)

	t.Log("a changed key is refused before any login, also on another computer")
	changeComputer()
	slow.rebuild()
	tf.refuses("apply -auto-approve", "no longer has the host key of its first login")
	if _, logins := slow.state(); logins != 0 {
		t.Errorf("logins to the machine with a changed key = %d, want 0", logins)
	}

	t.Log("a new machine ID pins a new host key for that machine only")
	pinned, _ := stuck.state()
	stuck.rebuild()
	configure("i-2")
	tf.run(pinKeys)
	wantPinned("slow", slow)
	tf.run(`state show terraform_data.host_key["stuck"]`, pinned)

	t.Log("a host key that was never saved to the state stops the plan until the first login is repeated")
	const loginAgain = ` -replace=terraform_data.first_login["stuck"]`
	tf.run("apply -auto-approve -target=terraform_data.first_login" + loginAgain)
	changeComputer()
	tf.refuses("plan", `use -replace on terraform_data.first_login["stuck"]`)
	tf.run(pinKeys + loginAgain)
	wantPinned("stuck", stuck)
}
