package deploy_test

import (
	"archive/zip"
	"context"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

// cloudExample is a copy of the example on the administrator's workstation, with the guide's variables.
type cloudExample struct {
	*natCloud
	publicKey string
	secrets   []string
	printed   strings.Builder // all Terraform output and states so far, which wantNoSecrets searches
}

// newCloudExample reruns the test in its own namespaces. It returns nil in the parent process.
func newCloudExample(t *testing.T) *cloudExample {
	t.Helper()
	harness.NeedsReleaseTools(t, "terraform", "ssh", "curl", "jq", "ip", "systemd-nspawn")
	if !harness.InOwnNetworkAndMounts(t, 40*time.Minute, t.Output()) {
		return nil
	}

	e := &cloudExample{natCloud: newNATCloud(t)}
	e.secrets = []string{e.clientSecret, base64.RawStdEncoding.EncodeToString([]byte(e.clientSecret[:24])),
		"iapk_", "PRIVATE KEY"}
	must.Do(t, os.CopyFS(filepath.Join(e.Dir, "deploy/terraform"), os.DirFS("../deploy/terraform")),
		os.Symlink(os.Getenv("IAPMESH_RELEASE"), filepath.Join(e.Dir, "dist")))
	e.does(e.guide("Prerequisites", "sh", 0))

	// The guide copies clouds/aws.tf, so the test cloud's file takes that name.
	e.Dir = filepath.Join(e.Dir, "deploy/terraform/examples/cloud")
	must.Do(t, os.MkdirAll(filepath.Join(e.Dir, "clouds"), 0o755),
		harness.Exec("cp", "testdata/example-cloud.tf", filepath.Join(e.Dir, "clouds/aws.tf")))

	home := e.does(`echo "$HOME"`)
	harness.WriteFile(t, filepath.Join(home, "sso-client.txt"), e.clientSecret+"\n")
	harness.WriteFile(t, filepath.Join(home, "terraformrc"), "")
	e.Profile = filepath.Join(home, ".config/iapmesh/profiles/terraform-apps.example.com.json")
	e.Env = append(e.Env, "TF_VAR_client_secret="+e.clientSecret, "SSH_AUTH_SOCK="+e.startSSHAgent(),
		"TF_CLI_CONFIG_FILE="+filepath.Join(home, "terraformrc"), "CHECKPOINT_DISABLE=1", "TF_INPUT=0",
		"TF_CLI_ARGS=-no-color", "TF_CLI_ARGS_apply=-auto-approve", "TF_CLI_ARGS_destroy=-auto-approve")
	e.publicKey = e.does("ssh-keygen -q -t ed25519 -N '' -f ~/id && ssh-add -q ~/id && cat ~/id.pub")

	e.write("terraform.tfvars", e.guide("Deploy", "hcl", 0))
	e.set("ssh_public_key", e.publicKey)
	e.set("package", e.only(os.Getenv("IAPMESH_RELEASE")+"/*_amd64.deb"))
	e.set("acme", map[string]string{"directory_url": "https://acme.example.com/dir"})
	return e
}

func (e *cloudExample) startSSHAgent() (socket string) {
	socket = filepath.Join(os.Getenv(harness.SharedDirVariable), "agent")
	agent := exec.CommandContext(e.t.Context(), "ssh-agent", "-D", "-a", socket)
	must.Do(e.t, agent.Start())
	e.t.Cleanup(func() { _ = agent.Wait() })

	harness.Eventually(e.t, harness.ReadyWithin, "ssh-agent listens", func() error {
		_, err := os.Stat(socket)
		return err
	})
	return socket
}

func (e *cloudExample) guide(section, language string, index int) string {
	e.t.Helper()
	return exampleSnippet(e.t, section, language, index)
}

func (e *cloudExample) write(name, text string) {
	e.t.Helper()
	harness.WriteFile(e.t, filepath.Join(e.Dir, name), text)
}

// set overrides a variable of terraform.tfvars.
func (e *cloudExample) set(name string, value any) {
	e.t.Helper()
	e.write(name+".auto.tfvars.json", string(must.Get(json.Marshal(map[string]any{name: value}))))
}

// run runs a script that must succeed, and keeps its output and the state for wantNoSecrets.
func (e *cloudExample) run(script string) string {
	e.t.Helper()
	began := time.Now()
	out := e.does("exec 2>&1\n" + script)
	e.t.Logf("%.70q took %s", script, time.Since(began).Round(time.Second))

	state, _ := os.ReadFile(filepath.Join(e.Dir, "terraform.tfstate"))
	e.printed.WriteString(out + string(state))
	return out
}

func (e *cloudExample) fails(command, want string) {
	e.t.Helper()
	if out := e.run("! " + command); !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
		e.t.Fatalf("%s failed without saying %q:\n%s", command, want, harness.Tail(out, 60))
	}
}

// confirms runs a command that must be refused, and repeats it with the confirmation that it has printed.
func (e *cloudExample) confirms(command string) {
	e.t.Helper()
	e.write(confirmationFile, printedConfirmation.FindString(e.run("! "+command)))
	e.run(command)
}

// interrupt presses Ctrl-C as soon as the script has printed marker.
func (e *cloudExample) interrupt(script, marker string) {
	e.t.Helper()
	out := &harness.Output{}
	cmd := exec.CommandContext(e.t.Context(), "bash", "-ec", script)
	cmd.Dir = e.Dir
	cmd.Env = e.Env
	cmd.Stdout, cmd.Stderr = out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	must.Do(e.t, e.Start(cmd))

	harness.Eventually(e.t, machineWithin/2, "the script has printed the marker text", func() error {
		return harness.Contains(out.String(), marker)
	})
	must.Do(e.t, syscall.Kill(-cmd.Process.Pid, syscall.SIGINT))
	if err := cmd.Wait(); err == nil || !strings.Contains(out.String(), "Interrupt received") {
		e.t.Fatalf("the apply ended with %v, want an interruption:\n%s", err, harness.Tail(out.String(), 40))
	}
	e.printed.WriteString(out.String())
}

// whileNodeIsDown stops a machine's node, and calls do once the mesh has noticed.
func (e *cloudExample) whileNodeIsDown(address string, do func()) {
	e.t.Helper()
	machine := e.machineAt(address)
	awaitLive := func(want bool) {
		harness.Eventually(e.t, harness.ReadyWithin, "the mesh sees the node's new state", func() error {
			status, err := e.Status()
			live := slices.ContainsFunc(status.GetNodes(), func(n *iapmeshv1.NodeStatus) bool {
				return n.Node.Addresses.GetMesh() == address+":7443" && n.Live
			})
			if err == nil && live != want {
				err = fmt.Errorf("%s is live = %t", machine.name, live)
			}
			return err
		})
	}

	machine.run("systemctl stop iapmesh")
	awaitLive(false)
	do()
	machine.run("systemctl start iapmesh")
	awaitLive(true)
}

func (e *cloudExample) wantEmptyPlan() {
	e.t.Helper()
	if out := e.run("terraform plan -detailed-exitcode"); strings.Contains(out, "Warning:") {
		e.t.Errorf("the empty plan has warnings, want none:\n%s", harness.Tail(out, 40))
	}
}

// wantNodes checks that exactly the named nodes are active and live, and that three of them vote. It does
// not retry, because the apply has already waited for them. It returns the nodes by name.
func (e *cloudExample) wantNodes(names ...string) map[string]*iapmeshv1.NodeStatus {
	e.t.Helper()
	status, err := e.Status()
	must.Do(e.t, err)

	nodes := map[string]*iapmeshv1.NodeStatus{}
	live, voters := 0, 0
	for _, n := range status.Nodes {
		if n.Node.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
			continue
		}
		nodes[n.Node.Name] = n
		if n.Live {
			live++
		}
		if n.Voter {
			voters++
		}
	}

	if !slices.Equal(slices.Sorted(maps.Keys(nodes)), names) || live != len(names) || voters != 3 {
		e.t.Fatalf("want exactly the live nodes %q, with three voters; got status:\n%s", names, e.Run("status"))
	}
	return nodes
}

// wantHealthy waits until doctor and status report no problems. A restart causes warnings for a short time.
func (e *cloudExample) wantHealthy() {
	e.t.Helper()
	harness.Eventually(e.t, harness.ReadyWithin, "doctor and status report no problem", func() error {
		if out, err := e.Try("doctor"); err != nil {
			return fmt.Errorf("%w\n%s", err, out)
		}
		return harness.Contains(e.Run("status"), " 0 warnings")
	})
}

// signIn opens a URL in a new browser, and returns the final page. If address is not empty, the browser
// reaches the mesh through that machine.
func (e *cloudExample) signIn(user, url, address string) (status int, page string, err error) {
	config := e.browser
	if address != "" {
		config.Hosts = map[string]string{"demo.apps.example.com": address, "auth.apps.example.com": address}
	}
	browser := dev.NewBrowser(config)
	defer browser.Client.CloseIdleConnections()

	users := e.provider.Users()
	i := slices.IndexFunc(users, func(u idp.User) bool { return u.Username == user+"@example.com" })
	response, err := browser.SignIn(e.t.Context(), url, users[i].Username, users[i].Password)
	if err != nil {
		return 0, "", err
	}
	defer response.Body.Close()

	body, err := io.ReadAll(response.Body)
	return response.StatusCode, string(body), err
}

// wantDemo checks that the user can sign in to the demo through each machine on the first attempt.
func (e *cloudExample) wantDemo(user string, addresses ...string) {
	e.t.Helper()
	url := e.does("terraform output -raw url")
	for _, address := range addresses {
		if got := e.dnsRecord().Addresses; !slices.Contains(got, address) {
			e.t.Errorf("DNS has %v, want %s among them", got, address)
		}

		want := "Hello, " + user + "@example.com. You reached " + e.machineAt(address).name
		if status, page, err := e.signIn(user, url, address); err != nil || !strings.HasPrefix(page, want) {
			e.t.Fatalf("sign in through %s: got status %d, page %.300q, error %v; want a page that begins with %q",
				address, status, page, err, want)
		}
	}
}

func (e *cloudExample) wantRefused(user string) {
	e.t.Helper()
	if status, page, err := e.signIn(user, demoURL, ""); status != http.StatusForbidden {
		e.t.Errorf("sign in as %s: got status %d, page %.300q, error %v; want 403", user, status, page, err)
	}
}

func (e *cloudExample) wantRedirectToHTTPS() {
	e.t.Helper()
	got := e.does("curl -sS -o /dev/null -w '%{redirect_url}' http://demo.apps.example.com/")
	if got != demoURL {
		e.t.Errorf("port 80 redirects to %q, want %s", got, demoURL)
	}
}

// wantOpenPorts checks that only the given ports are reachable from the simulated Internet. It tries every
// port that the machines listen on.
func (e *cloudExample) wantOpenPorts(open ...int) {
	e.t.Helper()
	var probes sync.WaitGroup
	for _, address := range e.dnsRecord().Addresses {
		for _, port := range []int{22, 80, 443, 7443, 7946, 8080, 8443, 9464} {
			probes.Go(func() {
				ctx, cancel := context.WithTimeout(e.t.Context(), 2*time.Second)
				defer cancel()
				conn, err := new(net.Dialer).DialContext(ctx, "tcp", fmt.Sprintf("%s:%d", address, port))
				if err == nil {
					_ = conn.Close()
				}

				if want := slices.Contains(open, port); (err == nil) != want {
					e.t.Errorf("connect to %s:%d: got error %v, want port open = %t", address, port, err, want)
				}
			})
		}
	}
	probes.Wait()
}

// attachSite starts a machine and an application outside the cloud, and applies the guide's office.tf.
func (e *cloudExample) attachSite() {
	e.t.Helper()
	spec := machineSpec{Name: "office-1", SSHPublicKey: e.publicKey, StartupScript: "#!/bin/sh\n"}
	must.Do(e.t, e.createMachine(siteAddress, spec), e.machineAt(siteAddress).start(),
		harness.Exec("ip", "-n", "site", "address", "add", "192.168.7.20/32", "dev", "lo"))
	wiki := func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "the wiki") }
	e.serve(must.Get(hosts.Open("/run/netns/site")), 8080, http.HandlerFunc(wiki))

	var hostKey string
	harness.Eventually(e.t, machineWithin, "the site's machine has a host key", func() (err error) {
		hostKey, err = e.machineAt(siteAddress).try("cat /etc/ssh/ssh_host_ed25519_key.pub")
		return err
	})

	e.write("office.tf", e.guide("Attach an application", "hcl", 0))
	harness.ReplaceInFile(e.t, filepath.Join(e.Dir, "office.tf"), "ssh-ed25519 AAAA…", hostKey)
	e.run("terraform init && terraform apply")
}

func (e *cloudExample) wantWiki() {
	e.t.Helper()
	harness.Eventually(e.t, harness.ReadyWithin, "the site's application answers", func() error {
		_, page, err := e.signIn("ana", wikiURL, "")
		if err != nil {
			return err
		}
		return harness.Contains(page, "the wiki")
	})
}

// ciState is the configuration of a second Terraform state, which CI applies.
const ciState = `
terraform {
  required_providers { iapmesh = { source = "iapmesh/iapmesh" } }
}
resource "iapmesh_config" "apps" {
  name = "apps"
  documents = [{
    kind = "Route", name = "news", hosts = ["news.apps.example.com"], identity_providers = ["sso"]
    answer = { status = 200, text = "applied by CI" }, allow = [{ emails = ["ana@example.com"] }]
  }]
}`

// applyFromCI follows the guide's steps for CI. Only the platform's keys are added, because the nodes cannot
// fetch them from GitHub.
func (e *cloudExample) applyFromCI() {
	e.t.Helper()
	const section = "Apply changes from CI"
	cert, key, err := e.authority.WriteLeaf(e.t.TempDir(), "console", "console.apps.example.com")
	must.Do(e.t, err, e.provider.AllowRedirect("https://console.apps.example.com:8443/.iapmesh/callback"))
	e.does("cp " + cert + " console.crt; cp " + key + " console.key; mkdir ci")
	e.secrets = append(e.secrets, strings.Split(e.does("cat console.key"), "\n")[1])

	platform := platformtest.Start(e.t)
	e.write("console.auto.tfvars", e.guide(section, "hcl", 0))
	e.write("ci.tf", e.guide(section, "hcl", 1))
	harness.ReplaceInFile(e.t, filepath.Join(e.Dir, "ci.tf"), "admin_only = true",
		fmt.Sprintf("admin_only = true, keys = %q", platform.Keys()))
	e.run("terraform apply")

	e.write("ci/main.tf", ciState)
	e.write("ci/token", platform.Pod("iapmesh:admin@apps.example.com", time.Now(), platformtest.Claims{
		"iss":           "https://token.actions.githubusercontent.com",
		"repository_id": "4711",
		"event_name":    "push",
		"ref":           "refs/heads/main",
	}))
	e.run("cd ci; TOKEN=$(cat token)\n" + e.guide(section, "sh", 0))

	harness.Eventually(e.t, harness.ReadyWithin, "the route from CI answers", func() error {
		_, page, err := e.signIn("ana", "https://news.apps.example.com/", "")
		if err != nil {
			return err
		}
		return harness.Contains(page, "applied by CI")
	})
	e.run("cd ci; IAPMESH_PROFILE=$PWD/profile.json terraform destroy")
}

// destroy destroys the deployment, and then checks that no secret leaked at any point in the test.
func (e *cloudExample) destroy() {
	e.t.Helper()
	e.rememberProfileKey()
	e.run(e.guide("Destroy the deployment", "sh", 0))

	if left := e.does("terraform state list"); left != "" {
		e.t.Errorf("resources in the Terraform state after destroy:\n%s\nwant none", left)
	}
	for _, address := range []string{euAddress, usAddress, apAddress, saAddress} {
		if e.machineAt(address) != nil {
			e.t.Errorf("the machine at %s still exists after destroy", address)
		}
	}
	e.wantNoSecrets()
}

// rememberProfileKey adds the first line of the profile's private key to the secrets.
func (e *cloudExample) rememberProfileKey() {
	e.t.Helper()
	e.secrets = append(e.secrets, strings.Split(e.does("jq -r .key "+e.Profile), "\n")[1])
}

func (e *cloudExample) wantNoSecrets() {
	e.t.Helper()
	places := map[string]string{"the output or a state": e.printed.String(), "user data": e.requests.String()}
	for _, plan := range must.Get(filepath.Glob(filepath.Join(e.Dir, "*.tfplan"))) {
		archive := must.Get(zip.OpenReader(plan))
		for _, file := range archive.File {
			places["a saved plan"] += string(must.Get(fs.ReadFile(archive, file.Name)))
		}
		must.Do(e.t, archive.Close())
	}

	for place, text := range places {
		if !strings.Contains(text, e.publicKey) {
			e.t.Errorf("%s lacks the public SSH key, so the test did not record it", place)
		}
		for i, secret := range e.secrets {
			if strings.Contains(text, secret) {
				e.t.Errorf("secret number %d leaked into %s", i, place)
			}
		}
	}
}
