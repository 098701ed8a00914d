package deploy_test

import (
	"errors"
	"net"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestInteractiveSetupFollowsInstallGuide answers the prompts of `iapmesh setup` as docs/install.md does,
// but with its own directories and ports. The user cancels once with Ctrl-C, and then mistypes the client
// ID. Without --console, setup must finish after the first ten answers, because existing scripts supply no
// more.
func TestInteractiveSetupFollowsInstallGuide(t *testing.T) {
	t.Parallel()
	proxy := harness.FreeAddress(t)
	n := &installGuideUser{t: t, dir: t.TempDir(), domain: "example.localhost"}
	_, n.port, _ = net.SplitHostPort(proxy)
	n.prepareGuide(func() (net.Listener, error) { return net.Listen("tcp4", "127.0.0.1:0") }, "127.0.0.1")

	iapmesh := func(args ...string) *exec.Cmd {
		cmd := exec.Command(harness.Binary(t), args...)
		cmd.Dir, cmd.Env = n.dir, []string{"HOME=" + n.dir, "SSL_CERT_FILE=" + n.authority.CertFile(), "NO_COLOR=1"}
		return cmd
	}

	setup := []string{"setup", "--config-dir", "etc", "--data-dir", "data", "--listen-proxy", proxy,
		"--listen-mesh", harness.FreeAddress(t), "--listen-ops", harness.FreeAddress(t)}
	secret := slices.IndexFunc(n.answers, func(e harness.Exchange) bool { return e.Prompt == "Client secret" })

	first := harness.OpenTerminal(t, iapmesh(setup...))
	first.Answers(n.answers[:secret]...)
	first.Awaits("Client secret")
	first.Types("\x03")
	first.Ends(1)
	if mode, err := unix.IoctlGetTermios(int(first.Keys.Fd()), unix.TCGETS); err != nil || mode.Lflag&unix.ECHO == 0 {
		t.Errorf("terminal echo is off after Ctrl-C at the secret prompt, want it restored (ioctl error: %v)", err)
	}

	began := time.Now()
	second := harness.OpenTerminal(t, iapmesh(setup...))
	second.Answers(slices.Insert(slices.Clone(n.answers[:10]), secret-1,
		harness.Exchange{Prompt: "Client ID", Answer: "iapmush"}, harness.Exchange{Prompt: "Continue anyway?", Answer: ""})...)
	shown := second.Ends(0)
	for text, want := range map[string]bool{
		n.origin("auth") + "/.iapmesh/callback": true, "check the client ID": true, "Then open:       " + n.origin("app"): true,
		"Not renewed automatically": true, "within 90 days": true, "iapmesh doctor": true, "--console": true,
		"set secret apps-certificate": true, "the-secret": false, "warning": false,
	} {
		if strings.Contains(shown, text) != want {
			t.Errorf("the output of setup contains %q = %t, want %t", text, !want, want)
		}
	}

	_, start, _ := strings.Cut(shown, "Start the node:  iapmesh ")
	start, _, _ = strings.Cut(start, "\r")
	harness.OpenTerminal(t, iapmesh(strings.Fields(start)...))
	n.signInToApp(dev.Config{}, began)
	harness.Eventually(t, time.Minute, "the audit log has a record of the user", func() error {
		out, err := iapmesh("query", "audit").CombinedOutput()
		if err != nil || !strings.Contains(string(out), n.user.Username) {
			return errors.Join(err, errors.New(string(out)))
		}
		return nil
	})

	if out, err := iapmesh("diff", "-f", filepath.Join("etc", "mesh.yaml"), "--requests", "0", "-o", "json").
		Output(); err != nil || strings.Count(string(out), `"unchanged"`) != 3 {
		t.Errorf("diff of the generated mesh.yaml: got error %v, want 3 unchanged resources: %s", err, out)
	}

	if out, err := iapmesh(setup...).CombinedOutput(); err == nil || !strings.Contains(string(out), "is not empty") {
		t.Errorf("running setup a second time: got error %v and output %q, want a failure that contains \"is not empty\"",
			err, out)
	}
}
