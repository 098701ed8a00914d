package deploy_test

import (
	"bytes"
	"crypto/tls"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const consoleSecret = "arn:aws:secretsmanager:us-east-1:123456789012:secret:console-AbCdEf"

func TestTerraformEnablesConsoleOnAWS(t *testing.T) {
	t.Parallel()
	regions := applyAWSRegions(t, "..", `arn = "`+consoleSecret+`"`, map[string]string{
		"off": "",
		"on":  `console = { certificate_secret = terraform_data.later["arn"].output }`,
		"other_port": `console = { certificate_secret = "` + consoleSecret + `" }
			control_config = { listen = { console = "0.0.0.0:9443" } }`,
	})
	off := regions["off"]

	for name, port := range map[string]string{"on": "8443", "other_port": "9443"} {
		t.Run(name, func(t *testing.T) {
			on := regions[name]
			on.control.wantFields(t, `
listen: {mesh: "0.0.0.0:7443", gossip: "0.0.0.0:7946", ops: "10.0.0.1:9464", console: "0.0.0.0:`+port+`"}
tls: {certificates: [{cert_file: /etc/iapmesh/console.crt, key_file: /etc/iapmesh/console.key}]}`)

			wantIngress := append(slices.Clone(off.ingress), port+" from 10.100.0.0/16")
			slices.Sort(wantIngress)
			if diff := cmp.Diff(wantIngress, on.ingress); diff != "" {
				t.Errorf("ingress rules (-want +got):\n%s", diff)
			}

			const read = `{"Action":"secretsmanager:GetSecretValue","Effect":"Allow","Resource":"` +
				consoleSecret + `"}`
			if want := strings.TrimSuffix(off.policies["control"], `],"Version":"2012-10-17"}`) + "," + read +
				`],"Version":"2012-10-17"}`; on.policies["control"] != want {
				t.Errorf("the policy of control nodes is %s, want %s", on.policies["control"], want)
			}
			if on.policies["proxy"] != off.policies["proxy"] || on.proxy.text != off.proxy.text {
				t.Errorf("enabling the console changed the proxies' IAM policy or user data, want both unchanged: %s\n%s",
					on.policies["proxy"], on.proxy.text)
			}

			const fetch = "/usr/local/sbin/iapmesh-console-certificate " + consoleSecret + " /etc/iapmesh"
			start := string(must.Get(os.ReadFile(on.control.file(t, "/usr/local/sbin/iapmesh-start"))))
			order := []string{"apt-get install", fetch, "iapmesh-console-certificate.timer", "iapmesh init"}
			for _, next := range order {
				var found bool
				if _, start, found = strings.Cut(start, next); !found {
					t.Fatalf("the start script lacks %q, or runs it too early:\n%s", next, on.control.text)
				}
			}
			unit := on.control.file(t, "/etc/systemd/system/iapmesh-console-certificate.service")
			must.Do(t, harness.Contains(string(must.Get(os.ReadFile(unit))), "ExecStart="+fetch+"\n"))
		})
	}
}

// secretsManagerCLI is a fake AWS CLI that prints the file $SECRET as the value of consoleSecret.
const secretsManagerCLI = `#!/bin/sh
[ "$*" = "secretsmanager get-secret-value --region us-east-1 --secret-id ` + consoleSecret +
	` --query SecretString --output text" ] && cat "$SECRET" && echo
`

// consoleMachine runs the AWS module's console.sh in a temporary directory.
type consoleMachine struct {
	t        *testing.T
	bin, etc string
}

func newConsoleMachine(t *testing.T) consoleMachine {
	t.Helper()
	if _, err := exec.LookPath("openssl"); err != nil {
		harness.Lacks(t, "openssl")
	}

	m := consoleMachine{t: t, bin: t.TempDir(), etc: t.TempDir()}
	must.Do(t, os.WriteFile(filepath.Join(m.bin, "aws"), []byte(secretsManagerCLI), 0o700),
		// Stub out chgrp, because the group iapmesh does not exist here.
		os.Symlink(must.Get(exec.LookPath("true")), filepath.Join(m.bin, "chgrp")),
		os.Symlink(harness.Binary(t), filepath.Join(m.bin, "iapmesh")))
	return m
}

// runScript runs console.sh while the secret has the given value. A nil value means that the secret cannot
// be read.
func (m consoleMachine) runScript(value []byte, wantSuccess bool) {
	m.t.Helper()
	secret := filepath.Join(m.t.TempDir(), "secret")
	if value != nil {
		must.Do(m.t, os.WriteFile(secret, value, 0o600))
	}

	const script = "../deploy/terraform/modules/aws/console.sh"
	cmd := exec.CommandContext(m.t.Context(), "bash", script, consoleSecret, m.etc)
	cmd.Env = []string{"PATH=" + m.bin + ":" + os.Getenv("PATH"), "SECRET=" + secret}
	out, err := cmd.CombinedOutput()
	if (err == nil) != wantSuccess || wantSuccess && len(out) > 0 || bytes.Contains(out, []byte("KEY-----")) {
		m.t.Fatalf("console.sh: got error %v, want success = %t, no output on success, and no private key in the output:\n%s",
			err, wantSuccess, out)
	}
}

// checkCertificate checks that the certificate that a node would load is valid for host, and that no other
// copy of the private key exists.
func (m consoleMachine) checkCertificate(host string) {
	m.t.Helper()
	key := filepath.Join(m.etc, "console.key")
	pair, err := tls.LoadX509KeyPair(filepath.Join(m.etc, "console.crt"), key)
	must.Do(m.t, err)
	must.Do(m.t, pair.Leaf.VerifyHostname(host))

	if mode := must.Get(os.Stat(key)).Mode(); mode != 0o640 {
		m.t.Errorf("mode of console.key = %s, want 0640", mode)
	}
	if files := must.Get(os.ReadDir(m.etc)); len(files) != 3 {
		m.t.Errorf("the directory has the files %v, want console.pem and two links", files)
	}
}

func TestConsoleScriptInstallsAndRenewsCertificate(t *testing.T) {
	t.Parallel()
	m := newConsoleMachine(t)
	authority := must.Get(ca.Open(t.TempDir(), "example.com"))
	issue := func(host string) (cert, key []byte) {
		certFile, keyFile, err := authority.WriteLeaf(t.TempDir(), "console", host)
		must.Do(t, err)
		return must.Get(os.ReadFile(certFile)), must.Get(os.ReadFile(keyFile))
	}
	firstCert, firstKey := issue("first.example.com")
	secondCert, secondKey := issue("second.example.com")

	t.Log("the node can start while the secret is unavailable")
	m.runScript(nil, false)
	m.checkCertificate("console.invalid")

	m.runScript(bytes.Join([][]byte{firstCert, authority.CertPEM(), firstKey}, nil), true)
	m.checkCertificate("first.example.com")

	t.Log("a secret that is unavailable or unusable changes nothing")
	for _, value := range [][]byte{nil, []byte("None"), secondCert, secondKey,
		bytes.Join([][]byte{secondCert, firstKey}, nil),
		bytes.Join([][]byte{authority.CertPEM(), secondCert, secondKey}, nil),
	} {
		m.runScript(value, false)
		m.checkCertificate("first.example.com")
	}

	t.Log("a renewed certificate replaces the old one")
	m.runScript(bytes.Join([][]byte{secondKey, secondCert}, nil), true)
	m.checkCertificate("second.example.com")
}
