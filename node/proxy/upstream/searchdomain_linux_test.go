package upstream_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/node/proxy/upstream"
)

// Go reads search domains only from /etc/resolv.conf, so this test runs in a child process with its own root.
func TestDNSOutageOfSearchDomainKeepsCachedAddresses(t *testing.T) {
	t.Parallel()
	if testing.CoverMode() != "" {
		t.Skip("the child process could not write its coverage data")
	}

	const rootVariable = "IAPMESH_TEST_RESOLVER_ROOT"
	root := os.Getenv(rootVariable)
	if root == "" {
		child := exec.CommandContext(t.Context(), os.Args[0], "-test.v", "-test.run=^"+t.Name()+"$")
		child.Env = append(os.Environ(), rootVariable+"="+t.TempDir())
		out, err := child.CombinedOutput()
		if child.ProcessState.ExitCode() == exitNoChroot {
			t.Skip("needs permission to chroot")
		}
		if err != nil {
			t.Fatalf("the child process failed: %v\n%s", err, out)
		}
		return
	}

	os.Mkdir(filepath.Join(root, "etc"), 0o700)
	os.WriteFile(filepath.Join(root, "etc/resolv.conf"), []byte("nameserver 127.0.0.1\nsearch corp.test\n"), 0o600)
	if syscall.Chroot(root) != nil {
		os.Exit(exitNoChroot)
	}

	app := startNamedApp(t, upstream.Config{URL: "http://app"})
	app.dns.Set()
	for outage, header := range outages {
		app.dns.Respond("app.corp.test.", header)
		app.checkAfter(0, 3600)
		app.wantReached("while the search domain gets "+outage, true)
	}

	app.dns.FailName("")
	app.checkAfter(0, 30)
	app.wantReached("when the name is in no domain", false)

	app = startNamedApp(t, upstream.Config{URL: "http://app"})
	app.dns.Set()
	app.dns.FailName("app.")
	app.stop()
	app.checkAfter(0, 30)
	app.listen()
	app.wantReached("after a stop, while only the bare name gets SERVFAIL", false)
}

const exitNoChroot = 77
