package deploy_test

import (
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// dataCentre simulates machines with Debian, systemd and sshd in the test's own network, without a cloud
// API.
type dataCentre struct {
	*cloud
	byName    map[string]*instance
	variables hostsVariables
}

// hostsVariables holds the input variables of testdata/hosts.tf.
type hostsVariables struct {
	Hosts    map[string]hostEntry `json:"hosts"`
	Guests   map[string]hostEntry `json:"guests"`
	Package  map[string]string    `json:"package"`
	LogLevel string               `json:"log_level"`
}

type hostEntry struct {
	Address string   `json:"address"`
	Region  string   `json:"region"`
	Roles   []string `json:"roles"`
	HostKey string   `json:"host_key,omitempty"`

	DialOut       bool              `json:"dial_out,omitempty"`
	PrivateRoutes string            `json:"private_routes,omitempty"`
	Config        map[string]string `json:"config,omitempty"`
}

// logsArguments is a wrapper script that logs its arguments to a file and then runs the real program.
const logsArguments = "#!/bin/sh\necho \"$0 $*\" >>%s\nexec %s \"$@\"\n"

func newDataCentre(t *testing.T) *dataCentre {
	t.Helper()
	c := &cloud{CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir()), t: t, image: t.TempDir(),
		names: filepath.Join(t.TempDir(), "hosts")}
	var err error
	c.authority, err = ca.Open(t.TempDir(), "example.com")
	c.must(err)
	c.connectHosts()
	c.writeNames()
	_, _, err = c.authority.WriteLeaf(c.Dir, "apps", "apps.example.com", "auth.example.com")
	c.must(errors.Join(err, harness.Exec("tar", "-C", c.image, "-xf", os.Getenv("IAPMESH_DEBIAN_CLOUD")),
		os.CopyFS(filepath.Join(c.Dir, "modules"), os.DirFS("../deploy/terraform/modules"))))

	bin := t.TempDir()
	script := func(file, log, program string) {
		c.must(os.WriteFile(file, fmt.Appendf(nil, logsArguments, log, program), 0o755))
	}
	for name, program := range map[string]string{"iapmesh": harness.Binary(t), "ssh": "/usr/bin/ssh", "jq": "/usr/bin/jq"} {
		script(filepath.Join(bin, name), filepath.Join(c.Dir, "arguments"), program)
	}
	for _, name := range []string{"iapmesh", "base64", "grep"} {
		script(filepath.Join(c.image, "usr/local/bin", name), "/var/log/arguments", "/usr/bin/"+name)
	}

	c.Start, c.Profile = c.office.Start, filepath.Join(c.Dir, "prod.json")
	c.Env = harness.WithProxy(c.Env, "")
	c.Env = append(c.Env, "PATH="+bin+":"+os.Getenv("PATH"), "IAPMESH_PROFILE="+c.Profile, "SSH_AUTH_SOCK=",
		"CHECKPOINT_DISABLE=1", "TF_CLI_CONFIG_FILE=/dev/null", "TF_CLI_ARGS=-no-color", "TF_INPUT=0", "IMAGE="+c.image)
	harness.WriteFile(t, filepath.Join(c.image, "etc/ssl/certs/ca-certificates.crt"), string(c.authority.CertPEM()))

	c.does(`ssh-keygen -q -t ed25519 -N '' -f id
		install -m 644 id.pub "$IMAGE/etc/ssh/authorized_keys"
		cd "$IMAGE"
		chmod 644 etc/ssl/certs/ca-certificates.crt
		echo 'AuthorizedKeysFile /etc/ssh/authorized_keys' >etc/ssh/sshd_config.d/test.conf
		rm etc/ssh/ssh_host_*
		chroot . /usr/sbin/useradd --create-home admin
		echo 'admin ALL=(ALL) NOPASSWD: ALL' >etc/sudoers.d/admin
		echo 'Defaults !fqdn' >>etc/sudoers.d/admin
		install -m 666 /dev/null var/log/arguments
		: >etc/apt/sources.list
		printf 'datasource_list: [NoCloud, None]\nnetwork: {config: disabled}\nmanage_etc_hosts: false\nlocale: false
apt: {preserve_sources_list: true}\n' >etc/cloud/cloud.cfg.d/99-test.cfg`)

	c.serve(c.office, 443, http.FileServer(http.Dir(os.Getenv("IAPMESH_RELEASE"))), "downloads.example.com")
	c.serve(c.office, 8080, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		<-time.After(100 * time.Millisecond) // respond slowly, so that some requests are always in flight
		_, _ = io.Copy(w, r.Body)
	}))
	return &dataCentre{cloud: c, byName: map[string]*instance{}}
}

// download returns a value for the package variable that points to the release on the office's web server.
func (d *dataCentre) download() map[string]string {
	deb := d.only(os.Getenv("IAPMESH_RELEASE") + "/*_amd64.deb")
	content, err := os.ReadFile(deb)
	d.must(err)
	return map[string]string{"url": "https://downloads.example.com/" + filepath.Base(deb),
		"sha256": fmt.Sprintf("%x", sha256.Sum256(content))}
}

// machine starts a new machine with a new host key.
func (d *dataCentre) machine(name, address, region string, roles ...string) hostEntry {
	d.t.Helper()

	id := fmt.Sprintf("m%d", len(d.instances))
	key := d.does("ssh-keygen -q -t ed25519 -N '' -f " + id + " && cat " + id + ".pub")
	d.byName[name] = d.boot(&instance{id: id, role: name}, address, "--bind-ro=/dev/null:/etc/cloud/cloud-init.disabled",
		"--bind-ro="+filepath.Join(d.Dir, id)+":/etc/ssh/ssh_host_ed25519_key")
	d.balancerUses(d.byName[name], slices.Contains(roles, "proxy"))
	return hostEntry{Address: address, Region: region, Roles: roles, HostKey: key}
}

// terraform writes the current variables, runs a script, and appends the script's output to the file
// "printed".
func (d *dataCentre) terraform(script string) string {
	d.t.Helper()
	text, err := json.Marshal(d.variables)
	d.must(err)
	harness.WriteFile(d.t, filepath.Join(d.Dir, "terraform.tfvars.json"), string(text))

	began := time.Now()
	defer func() { d.t.Logf("the script %.40q took %s", script, time.Since(began).Round(time.Second)) }()
	return d.does("{ " + script + "; } 2>&1 | tee -a printed")
}

// applyUntilStable plans and applies the current variables, and checks that a second plan is empty.
func (d *dataCentre) applyUntilStable() {
	d.t.Helper()
	d.terraform("terraform plan -out=plan && terraform show -json plan && terraform apply plan && " +
		"terraform plan -detailed-exitcode && cat terraform.tfstate")
}

func (d *dataCentre) refuses(command, want string) {
	d.t.Helper()
	if out := d.terraform("! terraform " + command + " -auto-approve"); !strings.Contains(out, want) {
		d.t.Fatalf("the output of the failed Terraform command does not contain %q:\n%s", want, harness.Tail(out, 60))
	}
}

// hasNodes checks that exactly the named nodes are active and ready, with the given number of voters. It
// does not retry, because the apply has already waited for them. It returns the active nodes by name.
func (d *dataCentre) hasNodes(voters int, names ...string) map[string]*iapmeshv1.NodeStatus {
	d.t.Helper()
	status, err := d.Status()
	d.must(err)

	nodes, live := map[string]*iapmeshv1.NodeStatus{}, []string{}
	for _, n := range status.Nodes {
		if n.Node.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
			continue
		}
		nodes[n.Node.Name] = n
		if n.Live && isReady(d.byName[n.Node.Name]) {
			live = append(live, n.Node.Name)
		}
		if n.Voter {
			voters--
		}
	}

	if slices.Sort(live); !slices.Equal(live, names) || len(nodes) != len(names) || voters != 0 {
		d.t.Fatalf("ready nodes = %q, want exactly %q active and ready; missing voters = %d, want 0; status:\n%s",
			live, names, voters, d.does("iapmesh status"))
	}
	return nodes
}

func isReady(m *instance) bool {
	return getsOK(dev.Config{Dial: m.host.Dial, Timeout: harness.RequestWithin}, "http://127.0.0.1:9464/readyz") == nil
}

// users configures a public route, and returns the configuration of a client behind a load balancer.
func (d *dataCentre) users() dev.Config {
	d.t.Helper()
	harness.WriteFile(d.t, filepath.Join(d.Dir, "mesh.yaml"), `
{kind: Settings, name: mesh, issuer: 'https://apps.example.com', sign_in_host: auth.example.com}
---
{kind: Route, name: app, hosts: [apps.example.com], upstreams: [{url: 'http://`+officeAddress+`:8080'}], allow: [{anyone: true}]}`)
	d.does("iapmesh apply --wait -f mesh.yaml")

	return dev.Config{CA: d.authority.Pool(), Dial: d.dialReadyProxy, Timeout: harness.RequestWithin}
}

// dialReadyProxy simulates a load balancer: it connects to a random proxy whose /readyz passes.
func (d *dataCentre) dialReadyProxy(ctx context.Context, _, _ string) (net.Conn, error) {
	targets := d.targets()
	for _, i := range rand.Perm(len(targets)) {
		if isReady(targets[i]) {
			return d.office.Dial(ctx, "tcp", targets[i].host.Address().String()+":443")
		}
	}
	return nil, errors.New("no proxy is ready")
}

// oneAtATime watches the named nodes, and fails the test if two are unready at the same time. The returned
// function stops watching, and checks that each node was unready at least once.
func (d *dataCentre) oneAtATime(names ...string) (stop func()) {
	var watcher sync.WaitGroup
	ctx, cancel := context.WithCancel(d.t.Context())
	seen := map[string]bool{}

	watcher.Go(func() {
		for last := ""; ctx.Err() == nil; <-time.After(200 * time.Millisecond) {
			for _, name := range names {
				if isReady(d.byName[name]) {
					continue
				}
				if last != "" && last != name && !isReady(d.byName[last]) {
					d.t.Errorf("%s became unready while %s was still unready, want one restart at a time", name, last)
					return
				}
				last, seen[name] = name, true
			}
		}
	})

	d.t.Cleanup(func() { cancel(); watcher.Wait() })
	return func() {
		cancel()
		watcher.Wait()
		if len(seen) != len(names) {
			d.t.Errorf("want each of %q to restart, but saw only these restart: %v", names, seen)
		}
	}
}

// secrets returns fragments of the current secrets, both plain and base64-encoded, to search for in logs.
func (d *dataCentre) secrets() []string {
	key := d.does("cat apps-key.pem")
	profileKey := strings.Fields(strings.ReplaceAll(d.does("/usr/bin/jq -r .key prod.json"), "PRIVATE KEY", ""))
	return []string{"iapk_", "PRIVATE KEY", strings.Split(key, "\n")[1], base64.StdEncoding.EncodeToString([]byte(key))[:76],
		slices.MaxFunc(profileKey, func(a, b string) int { return len(a) - len(b) })}
}

// checkNoLeaks searches for the secrets in Terraform's states, plans and output, in the arguments of
// programs, and in the machines' logs.
func (d *dataCentre) checkNoLeaks(secrets []string) {
	d.t.Helper()
	places := map[string]string{"Terraform": d.does("cat printed"), "arguments": d.does("cat arguments")}
	for _, m := range d.running() {
		places[m.id] = m.runShell("cat /var/log/arguments; journalctl; [ ! -e /etc/iapmesh/join.key ]; " +
			"[ ! -e /var/lib/iapmesh-terraform/profile ]")
	}

	if !strings.Contains(places["arguments"], "issue key") || !strings.Contains(places[d.byName["us-1"].id], "generate key") {
		d.t.Error("the argument logs lack \"issue key\" or \"generate key\", so the wrapper scripts did not record the commands")
	}

	for place, text := range places {
		for i, secret := range secrets {
			if strings.Contains(text, secret) {
				d.t.Errorf("secret number %d leaked into %s", i, place)
			}
		}
	}
}

const requireUninstalled = `[ ! -e /usr/bin/iapmesh ]; [ ! -e /var/lib/iapmesh-terraform ]; [ -z "$(find /etc/iapmesh /var/lib/iapmesh -type f 2>/dev/null)" ]
	if systemctl is-active iapmesh; then exit 1; fi`

// TestReleaseRunsOnHostsFromCreateThroughUpgradeToDestroy uses deploy/terraform/modules/hosts to create, extend, upgrade, repair and destroy
// a mesh.
func TestReleaseRunsOnHostsFromCreateThroughUpgradeToDestroy(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform", "ssh", "jq", "ip", "systemd-nspawn")
	d := newDataCentre(t)
	d.must(harness.Exec("cp", "testdata/hosts.tf", d.Dir))

	hosts := map[string]hostEntry{
		"ap-1": d.machine("ap-1", "10.3.0.1", "ap-south", "control", "proxy"),
		"eu-1": d.machine("eu-1", "10.1.0.1", "eu-west", "control", "proxy", "aggregator"),
		"us-1": d.machine("us-1", "10.2.0.1", "us-east", "control", "proxy"),
	}
	d.variables = hostsVariables{Hosts: hosts, Guests: map[string]hostEntry{}, LogLevel: "info",
		Package: map[string]string{"file": d.only(os.Getenv("IAPMESH_PREVIOUS") + "/*_amd64.deb")}}
	d.terraform("terraform init")

	t.Log("the apply installs nothing if a machine has the wrong host key")
	right := hosts["us-1"]
	hosts["us-1"] = hostEntry{Address: right.Address, Region: right.Region, Roles: right.Roles,
		HostKey: hosts["eu-1"].HostKey}
	d.refuses("apply", "10.2.0.1 does not have the host key that you gave")
	for _, m := range d.running() {
		m.runShell(requireUninstalled)
	}
	hosts["us-1"] = right

	t.Log("create a mesh in three regions")
	d.applyUntilStable()
	first := d.hasNodes(3, "ap-1", "eu-1", "us-1")
	secrets := d.secrets()
	stopOrders := sendOrders(t, d.users())
	defer stopOrders()

	t.Log("if the profile is missing, the apply fails instead of creating a second mesh")
	d.does("mv prod.json kept.json")
	d.refuses("apply -replace=module.mesh.terraform_data.rollout", "but there is no profile")
	d.does("mv kept.json prod.json")

	t.Log("an invalid node configuration is refused")
	d.variables.LogLevel = "loud"
	d.refuses("apply", "iapmesh refuses the new node.yaml")
	d.variables.LogLevel = "info"

	t.Log("add a node, and join another one from a second module")
	hosts["eu-2"] = d.machine("eu-2", "10.1.0.2", "eu-west", "proxy")
	guest := d.machine("guest", "10.2.0.2", "us-east", "aggregator")
	harness.WriteFile(t, filepath.Join(d.Dir, "known_hosts"), guest.Address+" "+guest.HostKey+"\n")
	guest.HostKey = ""
	d.variables.Guests["guest"] = guest
	d.applyUntilStable()
	before := d.hasNodes(3, "ap-1", "eu-1", "eu-2", "guest", "us-1")
	d.haveNotRestarted(first, before)
	d.byName["guest"].runShell("[ ! -e /etc/iapmesh/files/apps.key ]")

	t.Log("an upgrade restarts the nodes one at a time")
	stopWatching := d.oneAtATime("ap-1", "eu-1", "eu-2", "guest", "us-1")
	d.variables.Package = d.download()
	d.applyUntilStable()
	stopWatching()

	version := strings.Fields(d.does("iapmesh version"))[1]
	for name, n := range d.hasNodes(3, "ap-1", "eu-1", "eu-2", "guest", "us-1") {
		if n.Report.Version != version || n.Report.Version == before[name].Report.Version || n.Node.Id != before[name].Node.Id {
			t.Errorf("after the upgrade, %s has ID %s and version %s, want ID %s and the new version %s",
				name, n.Node.Id, n.Report.Version, before[name].Node.Id, version)
		}
	}
	d.does(requireNoWarnings)

	t.Log("the leader moves to another machine")
	d.does("iapmesh status -o json | jq -e '.nodes[] | select(.leader).node.name == \"ap-1\"' || iapmesh transfer leader ap-1")
	old := d.byName["ap-1"]
	hosts["ap-1"] = d.machine("ap-1", "10.3.0.2", "ap-south", "control", "proxy")
	d.applyUntilStable()
	d.hasNodes(3, "ap-1", "eu-1", "eu-2", "guest", "us-1")
	old.runShell(requireUninstalled)
	stopOrders()
	d.checkNoLeaks(append(secrets, d.secrets()...))

	t.Log("rebuild a control node's machine, and remove a proxy whose machine is already gone")
	d.terminate(d.byName["us-1"])
	d.terminate(d.byName["eu-2"])
	delete(hosts, "eu-2")
	hosts["us-1"] = d.machine("us-1", "10.2.0.1", "us-east", "control", "proxy")
	d.applyUntilStable()
	if d.hasNodes(3, "ap-1", "eu-1", "guest", "us-1")["us-1"].Node.Id == before["us-1"].Node.Id {
		t.Error("us-1 kept its node ID on a rebuilt machine, want a new ID")
	}

	t.Log("a revoked node's machine gets no configuration or key, even if it looks empty")
	d.does("iapmesh revoke node guest --reason stolen")
	const guestRollout = "apply -target=module.guests -replace=module.guests.terraform_data.rollout"
	const unchanged = `[ "$(cat /etc/iapmesh/node.yaml)" = mine ]; [ ! -e /etc/iapmesh/join.key ]`

	d.byName["guest"].runShell("systemctl stop iapmesh; echo mine >/etc/iapmesh/node.yaml")
	d.refuses(guestRollout, "this node is revoked")
	d.byName["guest"].runShell(unchanged + "; cd /var/lib; tar -cf /kept iapmesh*; rm -r iapmesh/* iapmesh-terraform")
	d.refuses(guestRollout, "this node is revoked")
	d.byName["guest"].runShell(unchanged + "; tar -C /var/lib -xf /kept")

	t.Log("the README's repair command recovers a stopped node and a revoked node")
	d.byName["us-1"].runShell("systemctl stop iapmesh")
	d.terraform(`terraform apply -auto-approve -replace=module.mesh.terraform_data.rollout ` +
		`-replace='module.guests.terraform_data.node["guest"]'`)
	d.hasNodes(3, "ap-1", "eu-1", "guest", "us-1")

	t.Log("a destroy changes nothing unless the environment names the mesh")
	d.refuses("destroy", "IAPMESH_DESTROY=mesh.example.com")
	d.hasNodes(3, "ap-1", "eu-1", "guest", "us-1")
	d.terraform("terraform plan -detailed-exitcode")

	t.Log("destroy everything while one machine is already gone")
	d.Env = append(d.Env, "IAPMESH_DESTROY=mesh.example.com")
	d.terminate(d.byName["us-1"])
	d.refuses("destroy", "set IAPMESH_FORGET=us-1")
	d.does(`iapmesh status -o json | jq -e '[.nodes[].node | select(.name == "guest").state] | sort ==
		["NODE_STATE_LEFT", "NODE_STATE_REVOKED"]'`)
	d.terraform("IAPMESH_FORGET=us-1 terraform destroy -auto-approve")

	for _, m := range d.running() {
		m.runShell(requireUninstalled)
	}
	d.byName["eu-1"].runShell("find /var/lib/iapmesh-audit-*/audit -name '*.segment' | grep .")
	d.byName["ap-1"].runShell("find /var/lib/iapmesh-audit-*/spool -name '*.segment' | grep .")
	d.does(`[ -z "$(terraform state list)" ] && [ ! -e prod.json ]`)
}
