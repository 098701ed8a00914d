package deploy_test

import (
	"crypto"
	"crypto/x509"
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/platformtest"
)

const ciResources = `kind: Settings
name: mesh
issuer: https://auth.localhost
sign_in_host: auth.localhost
console: {hosts: [console.localhost], command_line: true, viewers: [service/plan], owners: [service/apply]}
---
{kind: Service, name: plan, groups: [plan], tokens: [{issuer: %[1]q, ca: %[2]q, claims: {sub: pull-request}, admin_only: true}]}
---
{kind: Service, name: apply, groups: [apply], tokens: [{issuer: %[1]q, ca: %[2]q, claims: {sub: main}, admin_only: true}]}
`

const ciModule = `terraform {
  required_providers {
    iapmesh = { source = "iapmesh/iapmesh" }
  }
}

resource "iapmesh_service" "reports" {
  name = "reports"
}
`

// TestTerraformPlansAndAppliesInCIWithoutStoredSecret runs a pipeline that stores no secret: a pull request plans, and main applies.
// Two teams then manage their own routes as editors.
func TestTerraformPlansAndAppliesInCIWithoutStoredSecret(t *testing.T) {
	t.Parallel()
	job := harness.NewCommandLine(t, t.TempDir(), t.TempDir())
	job.Profile = filepath.Join(job.Dir, "ci.json")
	tf := newTerraform(t, append(job.Env, "IAPMESH_PROFILE="+job.Profile))
	harness.WriteFile(t, filepath.Join(tf.dir, "main.tf"), ciModule)
	tf.run("init")

	m, console := startConsoleNode(t)
	job.Env = append(job.Env, "SSL_CERT_FILE="+m.Write("console-ca.pem", string(m.CA.CertPEM())))
	platform := platformtest.Start(t)
	m.Run("apply", "-f", m.Write("mesh.yaml", fmt.Sprintf(ciResources, platform.URL, platform.CA)), "--wait")

	tokenOf := func(subject string) string {
		return platform.Pod("iapmesh:admin@mesh.test", time.Now(), platformtest.Claims{"sub": subject})
	}
	login := func(service, token, want string) {
		t.Helper()
		piped := job
		piped.Start = func(cmd *exec.Cmd) error {
			cmd.Stdin = strings.NewReader(token + "\n")
			return cmd.Start()
		}
		out, err := piped.Try("admin", "login", console, "--service", service, "--token-file", "-")
		if !strings.Contains(fmt.Sprint(out, err), want) {
			t.Fatalf("login as %s: got %q, %v; want %q", service, out, err, want)
		}
	}

	t.Log("a pull request can only plan")
	login("apply", tokenOf("pull-request"), "the token was refused")
	login("plan", tokenOf("pull-request"), "role viewer")
	if out, err := tf.try("plan"); err != nil || !strings.Contains(out, "1 to add") || strings.Contains(out, "Warning") {
		t.Errorf("terraform plan: %v; want one change, and no warning about renewal:\n%s", err, out)
	}
	tf.refuses("apply -auto-approve", "service/plan", "viewer")

	t.Log("the main branch can apply, and its token works only once")
	token := tokenOf("main")
	login("apply", token, "role owner")
	login("apply", token, "the token has already been used")
	tf.run("apply -auto-approve", "1 added")
	m.Run("get", "service", "reports")

	t.Log("the plan for deleting a Service lists the keys that would lose their Service")
	m.Run("issue", "key", "--name", "nightly", "--service", "reports", "--key-out", filepath.Join(job.Dir, "nightly.key"))
	tf.run("plan -destroy", "Side effects of the change to Service/reports", "nightly")

	teams{t, m, console, platform}.run(tf)

	t.Log("after the session is revoked or expires, the error shows the login command")
	command := "run: iapmesh admin login " + console + " --profile-out " + job.Profile +
		" --service apply --token-file -"

	failsAtOnce := func(why string) {
		t.Helper()
		began := time.Now()
		tf.refuses("plan", why, command)
		if took := time.Since(began); took >= time.Minute {
			t.Errorf("the provider kept retrying for %s, want it to fail in less than a minute", took)
		}
	}

	m.Run("revoke", "user", "service/apply", "--wait")
	failsAtOnce("it was revoked")
	expireProfile(job.Profile)
	failsAtOnce("the session of service/apply expired at")
}

// startConsoleNode starts a mesh of one control node, and returns the host and port of its console.
func startConsoleNode(t *testing.T) (*harness.MixedMesh, string) {
	t.Helper()
	m, n := harness.StartControlNode(t, harness.Binary(t))
	dir := filepath.Join(m.Dir, "ca")
	m.CA = must.Get(ca.Open(dir))
	cert, key, err := m.CA.WriteLeaf(dir, "console", harness.MixedConsoleHost)
	if err != nil {
		t.Fatal(err)
	}

	_, port, _ := net.SplitHostPort(n.AddConsole(t))
	harness.ReplaceInFile(t, n.Config, "\nlisten:",
		fmt.Sprintf("\ntls: {certificates: [{cert_file: %s, key_file: %s}]}\nlisten:", cert, key))
	n.Restart(harness.Binary(t))
	return m, net.JoinHostPort(harness.MixedConsoleHost, port)
}

// expireProfile backdates a profile's certificate, so that the test need not wait the hour that a Service's
// session lasts. The signature does not matter: a client must notice the expiry before it connects.
func expireProfile(file string) {
	p := must.Get(profile.Load(file))
	own := must.Get(p.Credential())
	leaf := own.Leaf
	leaf.NotBefore, leaf.NotAfter = time.Now().Add(-2*time.Hour), time.Now().Add(-time.Hour)
	leaf.SignatureAlgorithm = x509.PureEd25519

	p.Certificate = certtest.SelfSignedWithKey(leaf, own.PrivateKey.(crypto.Signer)).PEM
	must.Get(p.Save(file))
}
