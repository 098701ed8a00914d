package deploy_test

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

const (
	installPage  = "docs/install.md"
	providerPage = "cmd/terraform-provider-iapmesh/docs/index.md"
)

// customer is a Debian container without a network. The package repository and the Terraform and OpenTofu
// registries are served on its loopback interface.
type customer struct {
	*debian
	previous, next signedRelease
	served         string // a copy of next.dir
}

func newCustomer(t *testing.T, previous, next signedRelease) *customer {
	t.Helper()
	c := &customer{bootDebian(t, os.Getenv("IAPMESH_DEBIAN_DNF")), previous, next, copyOf(t, next.dir)}
	names := []string{"packages.example.com", "registry.terraform.io", "registry.opentofu.org"}
	authority, err := ca.Open(t.TempDir(), names...)
	host, err2 := hosts.Open("/proc/" + c.init + "/ns/net")
	if err := errors.Join(err, err2); err != nil {
		t.Fatal(err)
	}

	leaf, err := authority.Leaf(names...)
	var listener net.Listener
	err2 = host.Do(func() (err error) {
		listener, err = net.Listen("tcp4", "127.0.0.1:443")
		return err
	})
	if err := errors.Join(err, err2); err != nil {
		t.Fatal(err)
	}

	mux := c.registry()
	mux.Handle("/", http.FileServer(http.Dir(c.served+"/repository")))
	(&installGuideUser{t: t}).startServer(listener, &tls.Config{Certificates: []tls.Certificate{leaf}}, mux)

	c.write("etc/hosts", []byte("127.0.0.1 localhost "+strings.Join(names, " ")+"\n"))
	c.write("etc/ssl/certs/ca-certificates.crt", authority.CertPEM())
	return c
}

// registry serves the files in dist/registry, using the provider registry protocol:
// https://developer.hashicorp.com/terraform/internals/provider-registry-protocol.
func (c *customer) registry() *http.ServeMux {
	name := "terraform-provider-iapmesh_" + c.next.semantic
	var manifest struct {
		Metadata struct {
			Protocols json.RawMessage `json:"protocol_versions"`
		}
	}
	text, err := os.ReadFile(c.served + "/registry/" + name + "_manifest.json")
	key, err2 := os.ReadFile(c.served + "/iapmesh.asc")
	sums, err3 := os.ReadFile(c.served + "/registry/" + name + "_SHA256SUMS")
	armor, err4 := json.Marshal(string(key))
	before, _, found := strings.Cut(string(sums), "  "+name+"_linux_amd64.zip\n")
	if err := errors.Join(err, err2, err3, err4, json.Unmarshal(text, &manifest)); err != nil || !found ||
		!strings.Contains(string(sums), name+"_manifest.json\n") {
		c.t.Fatalf("read the provider's release files: got error %v, want no error and a SHA256SUMS that lists the linux_amd64 zip and the manifest:\n%s",
			err, sums)
	}

	values := strings.NewReplacer("$VERSION", c.next.semantic, "$NAME", name, "$KEY", string(armor),
		"$PROTOCOLS", string(manifest.Metadata.Protocols), "$SUM", before[len(before)-64:])
	mux := http.NewServeMux()
	mux.Handle("/registry/", http.FileServer(http.Dir(c.served)))
	for path, answer := range map[string]string{
		"/.well-known/terraform.json": `{"providers.v1": "/v1/"}`,
		"/v1/iapmesh/iapmesh/versions": `{"versions": [{"version": "$VERSION", "protocols": $PROTOCOLS,
			"platforms": [{"os": "linux", "arch": "amd64"}]}]}`,
		"/v1/iapmesh/iapmesh/$VERSION/download/linux/amd64": `{"protocols": $PROTOCOLS, "os": "linux",
			"arch": "amd64", "filename": "$NAME_linux_amd64.zip", "shasum": "$SUM",
			"download_url": "/registry/$NAME_linux_amd64.zip", "shasums_url": "/registry/$NAME_SHA256SUMS",
			"shasums_signature_url": "/registry/$NAME_SHA256SUMS.sig",
			"signing_keys": {"gpg_public_keys": [{"ascii_armor": $KEY}]}}`,
	} {
		mux.HandleFunc(values.Replace(path), func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Content-Type", "application/json")
			_, _ = values.WriteString(w, answer)
		})
	}
	return mux
}

// try runs a script in root's home directory in the container, without this machine's environment
// variables.
func (c *customer) try(script string) (string, error) {
	out, err := exec.Command("nsenter", "-t", c.init, "-a", "env", "-i", "-C", "/root", "HOME=/root",
		"PATH=/usr/sbin:/usr/bin", "CHECKPOINT_DISABLE=1", "bash", "-eo", "pipefail", "-c", script).CombinedOutput()
	return strings.Join(strings.Fields(string(out)), " "), err
}

func (c *customer) expectOutput(script, want string) {
	c.t.Helper()
	if out, err := c.try(script); err != nil || !strings.Contains(out, want) {
		c.t.Fatalf("script %q: got error %v and output %q, want success and output that contains %q",
			script, err, out, want)
	}
}

func (c *customer) refuses(script, why string) {
	c.t.Helper()
	if out, err := c.try(script); err == nil || !strings.Contains(out, why) {
		c.t.Errorf("script %q: got error %v and output %q, want a failure that contains %q", script, err, out, why)
	}
}

// copyIn copies files from this machine to a path in the container.
func (c *customer) copyIn(to string, files ...string) {
	c.t.Helper()
	if err := harness.Exec("cp", append(append([]string{"-rL"}, files...), filepath.Join(c.root, to))...); err != nil {
		c.t.Fatal(err)
	}
}

// checkInstalled checks that the installed binary is the given release's, that it runs, and that its
// service is not enabled.
func (c *customer) checkInstalled(r signedRelease) {
	c.t.Helper()
	if err := harness.Exec("cmp", c.root+"/usr/bin/iapmesh", r.dir+"/iapmesh-linux-amd64"); err != nil {
		c.t.Errorf("the installed binary differs from the release's binary: %v", err)
	}
	c.expectOutput("runuser -u iapmesh iapmesh version; systemctl is-enabled iapmesh || true", "disabled")
}

func (c *customer) verifiesChecksums() {
	for _, name := range []string{"SHA256SUMS", "SHA256SUMS.sig", "iapmesh.asc", "iapmesh-linux-amd64"} {
		c.copyIn("root", filepath.Join(c.served, name))
	}

	commands := pageExample(c.t, installPage, "### Signed checksums", "sh")
	c.expectOutput(commands, "iapmesh-linux-amd64: OK")

	damage(c.t, c.root+"/root/iapmesh-linux-amd64")
	c.refuses(commands, "iapmesh-linux-amd64: FAILED")
	c.refuses("sha256sum iapmesh-linux-amd64 >SHA256SUMS\n"+commands, "BAD signature")
}

func (c *customer) installsWithApt() {
	commands := pageExample(c.t, installPage, "### apt", "sh")
	c.expectOutput("rm -f /etc/apt/sources.list /etc/apt/sources.list.d/* /etc/apt/apt.conf.d/*proxy*", "")
	c.expectOutput(strings.ReplaceAll(commands, "1.2.3", c.previous.packaged), "Setting up iapmesh")
	c.checkInstalled(c.previous)
	c.expectOutput("apt-get update --error-on=any; apt-get upgrade -y", "1 upgraded")
	c.checkInstalled(c.next)

	damage(c.t, c.served+"/repository/apt/pool/*")
	c.refuses("apt-get clean; apt-get install -y --reinstall iapmesh", "Hash Sum mismatch")
	c.refuses("rm -r /var/lib/apt/lists/*; : >/etc/apt/keyrings/iapmesh.asc; apt-get update", "is not signed")
}

func (c *customer) installsWithDNF() {
	commands := pageExample(c.t, installPage, "### dnf", "sh")
	// Debian's dnf package creates neither the repository directory nor the releasever variable.
	c.expectOutput("mkdir -p /etc/yum.repos.d /etc/dnf/vars; echo 12 >/etc/dnf/vars/releasever", "")
	c.expectOutput(strings.ReplaceAll(commands, "1.2.3", c.previous.packaged), "Complete!")
	c.checkInstalled(c.previous)
	c.expectOutput("dnf upgrade -y", "Upgraded:")
	c.checkInstalled(c.next)
	c.expectOutput("dnf remove -y iapmesh; [ ! -e /usr/bin/iapmesh ]; ls -d /var/lib/iapmesh", "Removed:")

	damage(c.t, c.served+"/repository/rpm/*.rpm")
	c.refuses("dnf install -y iapmesh", "checksum doesn't match")
	damage(c.t, c.served+"/repository/rpm/repodata/repomd.xml")
	c.refuses("dnf clean all; dnf install -y iapmesh", "Bad GPG signature")
}

// providerClient is Terraform or OpenTofu.
type providerClient struct{ program, settings string }

func terraformClient(t *testing.T) providerClient {
	t.Helper()
	program, err := exec.LookPath("terraform")
	if err != nil {
		t.Fatal(err)
	}
	return providerClient{program, ".terraformrc"}
}

func tofuClient() providerClient {
	return providerClient{os.Getenv("IAPMESH_CLIENTS") + "/bin/tofu", ".tofurc"}
}

// installsProvider installs the provider by each method that its documentation describes, and checks each
// time that the provider runs.
func (c *customer) installsProvider(client providerClient) {
	c.copyIn("usr/bin/client", client.program)
	initialize := func(version, flags string) string {
		return `cd "$(mktemp -d)"; cat >main.tf <<-END
			terraform {
			  required_providers {
			    iapmesh = { source = "iapmesh/iapmesh", version = "` + version + `" }
			  }
			}
			END
			client init -no-color ` + flags + `
			client providers schema -json | grep -c '"iapmesh_route"'`
	}

	c.expectOutput(initialize(c.next.semantic, ""), "signed, key ID") // from the registry
	damage(c.t, c.served+"/registry/*.sig")
	c.refuses(initialize(c.next.semantic, ""), "error checking signature")

	c.write("root/"+client.settings, []byte(pageExample(c.t, providerPage, "## Install", "hcl")))
	c.copyIn("root/mirror", c.served+"/repository/terraform")
	for _, r := range []signedRelease{c.previous, c.next} {
		c.expectOutput(initialize(r.semantic, ""), "v"+r.semantic+" (verified checksum)")
	}
	c.expectOutput(initialize(c.next.semantic, "-plugin-dir /root/mirror"),
		"Installed iapmesh/iapmesh v"+c.next.semantic)
	damage(c.t, c.served+"/repository/terraform/*/*/*/*.zip")
	c.refuses(initialize(c.next.semantic, ""), "checksum")

	c.expectOutput("mkdir dist; rm "+client.settings, "")
	c.copyIn("root/dist", c.served+"/terraform")
	copies := pageExample(c.t, providerPage, "`make release`", "sh")
	c.expectOutput(copies+initialize(">= 0.3", ""), "(unauthenticated)")
}

// helmInstallsSigned installs the signed, packaged chart on a real Kubernetes API server, and checks that
// Helm rejects a damaged chart.
func helmInstallsSigned(t *testing.T, previous, next signedRelease) {
	cluster, served := harness.StartKubeAPI(t), copyOf(t, next.dir+"/repository")
	var listener net.Listener
	if err := cluster.InNetwork(func() (err error) {
		listener, err = net.Listen("tcp4", "127.0.0.1:0")
		return err
	}); err != nil {
		t.Fatal(err)
	}
	(&installGuideUser{t: t}).startServer(listener, nil, http.FileServer(http.Dir(served)))

	commands := func(r signedRelease) string {
		return strings.NewReplacer("https://packages.example.com", "http://"+listener.Addr().String(),
			"1.2.3", r.semantic).Replace(pageExample(t, installPage, "### Helm", "sh"))
	}

	for _, r := range []signedRelease{previous, next} {
		k := cluster.NewNamespace(t)
		k.Write("values.yaml", chartValues)
		k.Does(commands(r))
		got := k.Does(`helm list -o json | jq -r '.[] | "\(.status) \(.chart) \(.app_version)"'
			kubectl get statefulsets -o name`)
		if want := "deployed iapmesh-" + r.semantic + " " + r.semantic + "\nstatefulset.apps/mesh"; got != want {
			t.Errorf("Helm releases and StatefulSets after the install:\n%s\nwant:\n%s", got, want)
		}
	}

	damage(t, served+"/helm/*.tgz")
	k := cluster.NewNamespace(t)
	k.Write("values.yaml", chartValues)
	k.Refuses("export HOME=$PWD\n"+commands(next), "sha256 sum does not match")
}
