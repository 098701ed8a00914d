package deploy_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	pebbleca "github.com/letsencrypt/pebble/v2/ca"
	"github.com/letsencrypt/pebble/v2/db"
	"github.com/letsencrypt/pebble/v2/va"
	"github.com/letsencrypt/pebble/v2/wfe"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// replacesNothing is a script that fails if terraform plan would add or destroy a resource. In-place
// changes are allowed, because Moto forgets some fields.
const replacesNothing = `terraform plan | tee /dev/stderr | grep -E 'No changes|0 to add, [0-9]+ to change, 0 to destroy'`

// TestReleaseRunsInAWS applies deploy/terraform/modules/mesh with the real AWS provider, runs its machines'
// user data with the real cloud-init, and follows the module's README. The cloud type describes what stands
// in for AWS.
func TestReleaseRunsInAWS(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform", "aws", "jq", "ip", "losetup", "systemd-nspawn")
	c := newCloud(t)
	readme := readmeCommands(t)
	c.does("terraform get && terraform apply")
	c.does(replacesNothing)
	c.readState()
	c.storesConsoleCertificate("console.example.com")

	began := time.Now()
	control := map[string]*instance{}
	for _, name := range []string{"eu-west-1-a", "eu-west-1-b", "us-east-1-a"} {
		control[name] = c.bootControl(name)
	}
	proxies := []*instance{c.bootProxy("eu-west-1"), c.bootProxy("eu-west-1"), c.bootProxy("us-east-1")}
	c.awaitMachines()
	t.Logf("six machines have started and joined in %s", time.Since(began).Round(time.Second))
	c.does(readme["Create the mesh"][0])
	before := c.awaitHealthyMesh()

	refused := proxies[0].runShell("aws secretsmanager get-secret-value --region eu-west-1 --secret-id " +
		c.does("terraform output -json secrets | jq -r .control") + " 2>&1 >/dev/null || true")
	if !strings.Contains(refused, "AccessDenied") {
		t.Errorf("a proxy reading the control nodes' key got %q, want AccessDenied", refused)
	}
	c.renewsConsoleCertificate(control["us-east-1-a"], proxies[0])
	stopOrders := sendOrders(t, c.servesUsers())
	defer stopOrders()

	t.Log("a control node moves to a new machine")
	control["us-east-1-a"].stop()
	c.does(readme["Replace a control node's machine"][0])
	c.readState()
	c.bootControl("us-east-1-a")
	c.awaitMachines()
	if after := c.awaitHealthyMesh(); after["us-east-1-a"] != before["us-east-1-a"] {
		t.Error("the control node has a new ID after moving its disk to a new machine, want the same ID")
	}

	t.Log("the node that created the mesh loses its disk")
	control["eu-west-1-a"].stop()
	c.does(readme["Replace a control node's disk"][0])
	c.readState()
	c.bootControl("eu-west-1-a")
	c.awaitMachines()
	if after := c.awaitHealthyMesh(); after["eu-west-1-a"] == before["eu-west-1-a"] {
		t.Error("the control node kept its ID although its disk was replaced, want a new ID")
	}
	c.does(readme["Replace a control node's disk"][1])

	t.Log("the proxies' key is rotated, and the Auto Scaling group replaces a proxy")
	const readKey = `aws secretsmanager get-secret-value --secret-id "$(terraform output -json secrets | jq -r .proxies)" ` +
		"--query VersionId"
	old := c.does(readKey)
	if c.does("iapmesh rotate key proxies --by-rotator --wait >/dev/null; "+readKey) == old {
		t.Error("Secrets Manager has the same secret version after the rotation, want a new one")
	}
	c.bootProxy("us-east-1")
	c.awaitMachines()
	c.terminate(proxies[2])
	if got := c.does("iapmesh describe node " + before[proxies[2].id]); !regexp.MustCompile(`\bleft\b`).MatchString(got) {
		t.Errorf("the proxy that the Auto Scaling group terminated is not in the state left:\n%s", got)
	}

	t.Log("a proxy restarts")
	c.balancerUses(proxies[0], false)
	proxies[0].runShell("systemctl restart iapmesh")
	harness.Eventually(t, machineWithin, "the restarted proxy passes its health check", func() error { return c.checkHealth(proxies[0]) })
	if after := c.awaitHealthyMesh(); after[proxies[0].id] != before[proxies[0].id] {
		t.Error("the proxy has a new ID after a restart, want the same ID")
	}
	stopOrders()
	c.does(requireNoWarnings)

	c.storesKeyAsTheExampleSays()
	c.does(replacesNothing)
	// Moto does not detach a terminated machine's network interface, so Terraform could not delete it.
	c.does(`terraform state list | grep aws_network_interface | xargs -d '\n' terraform state rm
		terraform destroy -target=module.mesh`)
	c.does("! grep -rl -e 'iap[k]_' -e 'PRIVATE KEY' --include='*.tfstate*' .")
}

// storesConsoleCertificate issues a certificate, and stores it with the README's command for renewals.
func (c *cloud) storesConsoleCertificate(host string) {
	c.t.Helper()
	cert, key, err := c.authority.WriteLeaf(c.t.TempDir(), "console", host)
	c.must(err)
	c.does("cp " + cert + " console.crt; cp " + key + " console.key\n" + readmeCommands(c.t)["Enable the console"][1])
}

// renewsConsoleCertificate checks that a control node serves the stored certificate and then a renewed one, and that a
// proxy cannot read the secret.
func (c *cloud) renewsConsoleCertificate(control, proxy *instance) {
	c.t.Helper()
	serves := func(host string) {
		// Each attempt is a new process, because curl's own retries can resume a session with the old certificate.
		get := "curl -sS --noproxy '*' -o /dev/null --resolve " + host + ":8443:127.0.0.1 https://" + host + ":8443/"
		control.runShell("for i in $(seq 30); do " + get + " && exit; sleep 1; done\n" +
			"ls -l /etc/iapmesh >&2; journalctl -n 20 -u iapmesh-console-certificate >&2; exit 1")
	}
	serves("console.example.com")

	c.storesConsoleCertificate("renewed.example.com")
	control.runShell("systemctl is-active iapmesh-console-certificate.timer && systemctl start iapmesh-console-certificate")
	serves("renewed.example.com")

	arn := c.does("aws secretsmanager describe-secret --secret-id iapmesh/console --query ARN --output text")
	refused := proxy.runShell("aws secretsmanager get-secret-value --region eu-west-1 --secret-id " + arn +
		" 2>&1 >/dev/null || true")
	if !strings.Contains(refused, "AccessDenied") {
		c.t.Errorf("a proxy reading the console's key got %q, want AccessDenied", refused)
	}
}

// readmeCommands returns the shell commands of the module's README, by section.
func readmeCommands(t *testing.T) map[string][]string {
	t.Helper()
	text, err := os.ReadFile("../deploy/terraform/modules/mesh/README.md")
	if err != nil {
		t.Fatal(err)
	}

	commands := map[string][]string{}
	for section := range strings.SplitSeq(string(text), "\n## ") {
		title, _, _ := strings.Cut(section, "\n")
		for _, block := range regexp.MustCompile("(?s)```sh\n(.*?)```").FindAllStringSubmatch(section, -1) {
			commands[title] = append(commands[title], block[1])
		}
	}
	return commands
}

// awaitHealthyMesh waits until the mesh has exactly one live node for each machine, and three of them vote.
// It returns the node IDs by name.
func (c *cloud) awaitHealthyMesh() (ids map[string]string) {
	c.t.Helper()
	harness.Eventually(c.t, machineWithin, "the mesh has one live node per machine and three voters", func() error {
		status, err := c.Status()
		if err != nil {
			return err
		}

		ids = map[string]string{}
		voters := 0
		for _, n := range status.Nodes {
			if n.Node.State != iapmeshv1.NodeState_NODE_STATE_ACTIVE {
				continue
			}
			if !n.Live {
				return fmt.Errorf("%s is not live", n.Node.Name)
			}
			ids[n.Node.Name] = n.Node.Id
			if n.Voter {
				voters++
			}
		}

		if len(ids) != len(c.running()) || voters != 3 {
			return fmt.Errorf("it has the nodes %v, and %d vote", ids, voters)
		}
		return nil
	})
	return ids
}

// servesUsers runs an application and an ACME CA, configures the mesh to use them, and waits until all
// proxies have a certificate. The CA accepts every challenge without checking it; node/control/acme tests the
// challenges.
func (c *cloud) servesUsers() dev.Config {
	c.t.Helper()
	// A parallel test cannot use t.Setenv. os.Setenv is safe, because no other release test runs a CA.
	c.must(errors.Join(os.Setenv("PEBBLE_VA_ALWAYS_VALID", "1"), os.Setenv("PEBBLE_VA_NOSLEEP", "1"),
		os.Setenv("PEBBLE_WFE_NONCEREJECT", "0")))
	quiet, memory := log.New(io.Discard, "", 0), db.NewMemoryStore()
	issuer := pebbleca.New(quiet, memory, "", "ecdsa", 0, 1, map[string]pebbleca.Profile{"default": {ValidityPeriod: 86400}})
	front := wfe.New(quiet, memory, va.New(quiet, 80, 443, false, "", memory), issuer, nil, false, false, 1, 1)
	c.serve(c.office, 14000, front.Handler(), "downloads.example.com")

	c.serve(c.office, 8080, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		<-time.After(100 * time.Millisecond) // so that some requests are always in flight
		_, _ = io.Copy(w, r.Body)
	}))

	harness.WriteFile(c.t, filepath.Join(c.Dir, "mesh.yaml"), `
{kind: Settings, name: mesh, issuer: 'https://apps.example.com', sign_in_host: auth.example.com,
  acme: {directory_url: 'https://downloads.example.com:14000/dir'}}
---
{kind: Route, name: app, hosts: [apps.example.com], upstreams: [{url: 'http://`+officeAddress+`:8080'}], allow: [{anyone: true}]}`)
	c.does("iapmesh apply --wait -f mesh.yaml")

	users := dev.Config{CA: c.authority.Pool().Clone(), Dial: c.dialBalancer, Timeout: harness.RequestWithin}
	users.CA.AddCert(issuer.GetRootCert(0).Cert)
	for _, m := range c.targets() {
		one := users
		one.Dial = func(ctx context.Context, _, _ string) (net.Conn, error) { return c.connect(ctx, m, 443, proxyHeader) }
		harness.Eventually(c.t, machineWithin, m.id+" has a certificate", func() error { return getsOK(one, "https://apps.example.com/") })
	}
	return users
}

// storesKeyAsTheExampleSays applies the Terraform provider's only example that needs AWS, using the
// released provider.
func (c *cloud) storesKeyAsTheExampleSays() {
	c.t.Helper()
	examples, err := filepath.Abs(filepath.Join(providerDir, "examples"))
	if err != nil {
		c.t.Fatal(err)
	}
	c.does(`mkdir example && cd example
		cp ` + examples + `/provider/provider.tf ` + examples + `/resources/iapmesh_provisioning_key/resource-stored.tf .
		iapmesh issue admin terraform --role owner --profile-out production
		for version in 1 2; do
			terraform apply -var key_version=$version
			terraform plan -detailed-exitcode -var key_version=$version
			(umask 077; aws secretsmanager get-secret-value --secret-id iapmesh/batch --query SecretString --output text >../batch.key)
			iapmesh check --key-file ../batch.key | grep -F "$(jq -r '.resources[] | select(.type == "iapmesh_provisioning_key") |
				.instances[0].attributes.id' terraform.tfstate)"
		done`)
}

// PROXY protocol v2 headers, for a user's connection and for a health check.
const (
	proxyHeader  = "\r\n\r\n\x00\r\nQUIT\n\x21\x11\x00\x0c\xcb\x00\x71\x07\x0a\x00\x00\x01\xc7\x38\x01\xbb"
	healthHeader = "\r\n\r\n\x00\r\nQUIT\n\x20\x00\x00\x00"
)

// connect opens a connection to a machine the way its region's load balancer does.
func (c *cloud) connect(ctx context.Context, m *instance, port int, header string) (net.Conn, error) {
	conn, err := c.network.Host(m.region).Dial(ctx, "tcp", fmt.Sprintf("%s:%d", m.host.Address(), port))
	if err == nil {
		_, err = io.WriteString(conn, header)
	}
	return conn, err
}

func (c *cloud) checkHealth(m *instance) error {
	dial := func(ctx context.Context, _, _ string) (net.Conn, error) { return c.connect(ctx, m, 9464, healthHeader) }
	return getsOK(dev.Config{Dial: dial, Timeout: harness.RequestWithin}, "http://target/readyz")
}

func getsOK(config dev.Config, url string) error {
	client := dev.Client(config)
	defer client.CloseIdleConnections()
	answer, err := client.Get(url)
	if err != nil {
		return err
	}
	defer answer.Body.Close()
	if why, _ := io.ReadAll(answer.Body); answer.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %.300s", answer.Status, why)
	}
	return nil
}

// balancerUses sets whether the load balancer sends new connections to a machine. Open connections are not
// affected.
func (c *cloud) balancerUses(m *instance, uses bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m.target = uses
}

func (c *cloud) targets() []*instance {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.instances), func(m *instance) bool { return !m.target })
}

func (c *cloud) dialBalancer(ctx context.Context, _, _ string) (net.Conn, error) {
	targets := c.targets()
	if len(targets) == 0 {
		return nil, errors.New("the load balancer has no target")
	}
	return c.connect(ctx, targets[rand.N(len(targets))], 443, proxyHeader)
}
