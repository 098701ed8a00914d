package deploy_test

import (
	"bytes"
	"encoding/json"
	"errors"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

const releasedNode = `
name: ctl-1
region: eu-west
roles: [control, proxy]
listen: {mesh: "127.0.0.1:7443", proxy: "127.0.0.1:443", ops: "127.0.0.1:9464"}
stop_delay: 2s # with 0s, a request on a connection that was just opened can be lost
tls: {certificates: [{cert_file: /etc/iapmesh/app.pem, key_file: /etc/iapmesh/app-key.pem}]}
`

// TestReleasePackageInstallsUpgradesAndUninstalls installs the package that `make release` built in a Debian container with systemd. It runs a
// node, upgrades the package, and removes it.
func TestReleasePackageInstallsUpgradesAndUninstalls(t *testing.T) {
	dist := os.Getenv("IAPMESH_RELEASE")
	if dist == "" {
		t.Skip("make e2e-release runs this test")
	}

	sums := exec.Command("sha256sum", "--check", "--quiet", "SHA256SUMS")
	sums.Dir = dist
	if out, err := sums.CombinedOutput(); err != nil {
		t.Fatalf("verify SHA256SUMS of the release: %v: %s", err, out)
	}

	m := bootDebian(t, os.Getenv("IAPMESH_DEBIAN"))
	for name, from := range map[string]string{"previous": os.Getenv("IAPMESH_PREVIOUS"), "next": dist} {
		found, err := filepath.Glob(filepath.Join(from, "*_amd64.deb"))
		if err != nil || len(found) != 1 {
			t.Fatalf("packages in %q = %q (error: %v), want exactly one", from, found, err)
		}
		deb, err := os.ReadFile(found[0])
		if err != nil {
			t.Fatal(err)
		}
		m.write("root/"+name+".deb", deb)
	}

	m.runShell("dpkg --install /root/previous.deb")
	if got := m.runShell("systemctl is-active iapmesh || true"); got != "inactive" {
		t.Errorf("state of the systemd unit before it is configured = %s, want inactive", got)
	}

	previous := m.runShell("iapmesh --version")
	if !strings.HasPrefix(previous, "iapmesh version v") {
		t.Errorf("iapmesh --version = %q, want the prefix \"iapmesh version v\"", previous)
	}

	authority, err := ca.Open(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	if _, _, err := authority.WriteLeaf(filepath.Join(m.root, "etc/iapmesh"), "app", "app.localhost"); err != nil {
		t.Fatal(err)
	}

	m.write("etc/iapmesh/node.yaml", []byte(releasedNode))
	m.runShell("chgrp iapmesh /etc/iapmesh/*.pem && chmod 640 /etc/iapmesh/*.pem")
	m.runShell("cd /var/lib/iapmesh && HOME=/tmp runuser -u iapmesh -- iapmesh init --config /etc/iapmesh/node.yaml " +
		"--trust-domain mesh.example.com --bootstrap-key-file /tmp/bootstrap.key --profile-out /tmp/admin.json")

	m.runShell("systemctl enable --now iapmesh")
	first := m.awaitNodePID()
	if got := m.runShell("stat -c %U /proc/" + first); got != "iapmesh" {
		t.Errorf("the node runs as the user %s, want iapmesh", got)
	}

	stop := m.startRequests()
	m.runShell("dpkg --install /root/next.deb")
	if m.awaitNodePID() == first || m.runShell("iapmesh --version") == previous {
		t.Error("the process ID or the version did not change after the upgrade, want the new binary to run")
	}
	stop()

	head, err := exec.Command("git", "rev-parse", "HEAD").Output()
	if got := m.runShell("iapmesh --version"); err != nil || !strings.HasSuffix(got+"\n", " commit "+string(head)) {
		t.Errorf("iapmesh --version = %q, want it to end with the commit %s (git error: %v)", got, head, err)
	}
	if text := m.runShell("cat /etc/iapmesh/node.yaml"); text != strings.TrimSpace(releasedNode) {
		t.Errorf("node.yaml after the upgrade = %q, want it unchanged", text)
	}

	m.runShell("dpkg --remove iapmesh")
	if got := m.runShell("systemctl is-active iapmesh || true; ls -d /var/lib/iapmesh"); got != "inactive\n/var/lib/iapmesh" {
		t.Errorf("unit state and data directory after removal = %q, want inactive and /var/lib/iapmesh kept", got)
	}
	m.runShell("dpkg --purge iapmesh && [ ! -e /var/lib/iapmesh ]")
}

// TestReleaseImageRunsAsNonRootWithoutLocalCAs checks the image's user, which the chart also sets, and that
// the image trusts no CA that is local to the build machine.
func TestReleaseImageRunsAsNonRootWithoutLocalCAs(t *testing.T) {
	harness.NeedsReleaseTools(t, "skopeo")
	root, user := unpackImage(t)
	if _, err := os.Stat(filepath.Join(root, "usr/bin/iapmesh")); err != nil || user != "65532:65532" {
		t.Errorf("image user = %q, stat of usr/bin/iapmesh: %v; want 65532:65532 and an existing binary", user, err)
	}
}

// unpackImage unpacks the released image, and returns its root directory and its configured user. It fails
// the test if the image trusts a CA that is local to this machine.
func unpackImage(t *testing.T) (root, user string) {
	t.Helper()
	dir := t.TempDir()
	root = t.TempDir()
	found, err := filepath.Glob(filepath.Join(os.Getenv("IAPMESH_RELEASE"), "*.oci.tar"))
	if err != nil || len(found) != 1 {
		t.Fatalf("OCI archives in the release = %q (error: %v), want exactly one", found, err)
	}
	if err := harness.Exec("skopeo", "copy", "oci-archive:"+found[0], "dir:"+dir); err != nil {
		t.Fatal(err)
	}

	type blob struct{ Digest string }
	var manifest struct {
		Config blob
		Layers []blob
	}
	var config struct{ Config struct{ User string } }
	read := func(name string, to any) {
		t.Helper()
		data, err := os.ReadFile(filepath.Join(dir, strings.TrimPrefix(name, "sha256:")))
		if err == nil {
			err = json.Unmarshal(data, to)
		}
		if err != nil {
			t.Fatal(err)
		}
	}

	read("manifest.json", &manifest)
	read(manifest.Config.Digest, &config)
	layer := filepath.Join(dir, strings.TrimPrefix(manifest.Layers[0].Digest, "sha256:"))
	if err := errors.Join(os.Chmod(root, 0o755), harness.Exec("tar", "-C", root, "-xpf", layer)); err != nil {
		t.Fatal(err)
	}

	trusted, err := os.ReadFile(filepath.Join(root, "etc/ssl/certs/ca-certificates.crt"))
	own, err2 := filepath.Glob("/usr/local/share/ca-certificates/*.crt")
	if err := errors.Join(err, err2); err != nil {
		t.Fatal(err)
	}
	for _, path := range own {
		if authority, err := os.ReadFile(path); err != nil || bytes.Contains(trusted, bytes.TrimSpace(authority)) {
			t.Errorf("the image trusts this machine's local CA %s, want it left out (read error: %v)", path, err)
		}
	}
	return root, config.Config.User
}

// debian is a container with systemd and no network.
type debian struct {
	t          *testing.T
	root, init string // the container's root directory, and the PID of its init process
}

// bootDebian unpacks a Debian root file system from an archive, and boots it with systemd-nspawn.
func bootDebian(t *testing.T, archive string) *debian {
	t.Helper()
	m := &debian{t: t, root: t.TempDir()}
	if out, err := exec.Command("tar", "-C", m.root, "-xf", archive).CombinedOutput(); err != nil {
		t.Fatalf("unpack %q: %v: %s", archive, err, out)
	}

	var log bytes.Buffer
	nspawn := exec.Command("systemd-nspawn", "--directory", m.root, "--boot", "--register=no", "--keep-unit",
		"--private-network", "--quiet", "--console=pipe")
	nspawn.Stdout, nspawn.Stderr = &log, &log
	if err := nspawn.Start(); err != nil {
		harness.Lacks(t, err.Error())
	}

	t.Cleanup(func() {
		if m.init != "" {
			_ = exec.Command("nsenter", "-t", m.init, "-a", "systemctl", "poweroff").Run()
		} else {
			_ = nspawn.Process.Kill()
		}
		if err := nspawn.Wait(); t.Failed() {
			t.Logf("the container exited with error %v; its output:\n%s", err, &log)
		}
	})

	harness.Eventually(t, time.Minute, "systemd has finished booting the container", func() error {
		children, err := exec.Command("pgrep", "-P", strconv.Itoa(nspawn.Process.Pid)).Output()
		pid := strings.TrimSpace(string(children))
		if err != nil || pid == "" {
			return errors.Join(err, errors.New("it has not started"))
		}
		out, err := exec.Command("nsenter", "-t", pid, "-a", "systemctl", "is-system-running", "--wait").CombinedOutput()
		if state := strings.TrimSpace(string(out)); state != "running" && state != "degraded" {
			return errors.Join(err, errors.New(state))
		}
		m.init = pid
		return nil
	})
	return m
}

// runShell runs a shell command in the container, and returns its output.
func (m *debian) runShell(command string) string {
	m.t.Helper()
	out, err := exec.Command("nsenter", "-t", m.init, "-a", "sh", "-ec", command).CombinedOutput()
	if err != nil {
		journal, _ := exec.Command("nsenter", "-t", m.init, "-a", "journalctl", "-n", "40", "-u", "iapmesh").Output()
		m.t.Fatalf("command %q failed in the container: %v: %s\njournal:\n%s", command, err, out, journal)
	}
	return strings.TrimSpace(string(out))
}

// awaitNodePID waits until the node is ready, and returns its process ID.
func (m *debian) awaitNodePID() string {
	m.t.Helper()
	m.runShell("for i in $(seq 60); do iapmesh status --profile /tmp/admin.json >/dev/null 2>&1 && exit; sleep 1; done; " +
		"iapmesh status --profile /tmp/admin.json")
	return m.runShell("systemctl show --property MainPID --value iapmesh")
}

// startRequests sends requests to the node until the returned function is called. The client retries while
// the connection is refused, and each request must get a response from the node within several seconds.
func (m *debian) startRequests() (stop func()) {
	done, ended := make(chan struct{}), make(chan int)
	go func() {
		n := 0
		defer func() { ended <- n }()
		for {
			select {
			case <-done:
				return
			default:
			}
			out, err := exec.Command("nsenter", "-t", m.init, "-n", "curl", "-ksS", "-o", "/dev/null", "-w", "%{http_code}",
				"--retry", "15", "--retry-delay", "1", "--retry-connrefused",
				"https://127.0.0.1/").CombinedOutput()
			if err != nil || !strings.HasSuffix(string(out), "404") {
				m.t.Errorf("request during the upgrade: got error %v and output %q, want status 404", err, out)
				return
			}
			n++
		}
	}()
	return func() {
		close(done)
		if n := <-ended; n < 3 {
			m.t.Errorf("%d requests were answered during the upgrade, want at least 3", n)
		}
	}
}

func (m *debian) write(name string, data []byte) {
	m.t.Helper()
	if err := os.WriteFile(filepath.Join(m.root, name), data, 0o644); err != nil {
		m.t.Fatal(err)
	}
}
