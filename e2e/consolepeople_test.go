package e2e_test

import (
	"crypto/tls"
	"errors"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"
	"github.com/chromedp/chromedp/kb"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestConsoleFindsUserAndBlocksAndUnblocksDevice finds a user, blocks and unblocks their laptop, and follows the steps that add a node.
func TestConsoleFindsUserAndBlocksAndUnblocksDevice(t *testing.T) {
	t.Parallel()
	b := openCheckedBrowser(t)
	m, west := b.mesh, b.mesh.In("eu-west")
	host := m.Hosts.Billing
	route := filepath.Join(t.TempDir(), "route.yaml")
	harness.WriteFile(t, route, `{kind: Route, name: billing, hosts: [`+host+`], identity_providers: [dev],
 answer: {status: 200}, allow: [{authenticated: true, devices: [laptops]}]}`)
	m.Run("apply", "-f", "devices.yaml", "--wait")
	m.Run("apply", "-f", route, "--wait")

	sample := string(must.Get(os.ReadFile(filepath.Join(m.Dir, "devices.yaml"))))
	bob, laptop := m.Person("bob"), regexp.MustCompile(`/[^'\s]*laptop\.pem`).FindString(sample)
	bob.Browser.Client.Transport.(*http.Transport).TLSClientConfig.Certificates =
		[]tls.Certificate{must.Get(tls.LoadX509KeyPair(laptop, laptop))}
	bob.SignsIn(west, host)
	bob.Asks(west, host, "/", http.StatusOK)

	b.signsInAs("ana", west.Console+"/sessions")
	b.reads("1 user is signed in")
	b.reloadsUntilListed("Users", "bob@example.com")
	b.does("search", chromedp.SendKeys("#q", "bob@"+kb.Enter))
	b.checks("users", "matches", "dev/finance")
	b.clicks("bob@example.com")
	b.clicks("Their devices")
	b.checks("devices", "bob@example.com has 1 device", "laptops/dev-laptop")

	b.clicks("Block…")
	b.checks("device-block", "Block laptops/dev-laptop?", "Used by bob@example.com", "Block the device, end ")
	b.does("say why", chromedp.SendKeys("#reason", "left on a train"+kb.Enter))
	b.checks("device-blocked", "The change is in force on 3 of 3 nodes", "left on a train")
	bob.Asks(west, host, "/", http.StatusUnauthorized)
	b.clicks("Unblock")
	b.reads("The change is in force on 3 of 3 nodes")
	if out := m.Run("get", "devices"); strings.Contains(out, "blocked") {
		t.Errorf("get devices still shows a blocked device after unblocking:\n%s", out)
	}

	b.visits(west.Console + "/sessions/block?user=bob@example.com")
	// The server accepts the longest reason that the field does, even if each character takes three bytes.
	b.script(`reason.value = "left the company".padEnd(reason.maxLength, "€"); ""`)
	b.does("confirm", chromedp.SendKeys("#reason", kb.Enter))
	b.reads("The change is in force on 3 of 3 nodes")
	b.visits(west.Console + "/access/user?q=bob@example.com")
	b.reads("Blocked by ana@example.com", "left the company")
	b.wholeShot("user-blocked")
	b.visits(west.Console + "/sessions/block?user=bob@example.com")
	b.reads("bob@example.com is already blocked", "left the company")
	b.wholeShot("user-block-again")

	b.clicks("Nodes")
	b.checks("nodes", "3 of 3 nodes are responding", "aggregator", "bootstrap", "just now")
	b.does("search", chromedp.SendKeys("#q", "us-east"+kb.Enter))
	b.reads("1 of 3 nodes matches")
	b.clicks("Add a node")
	b.checks("add-node", "Issue a provisioning key")
	b.runsTheCommandsThatAddANode()
}

// reloadsUntilListed reopens a tab of the console until it lists the given text, because a sign-in takes a
// moment to reach the console's node.
func (b *checkedBrowser) reloadsUntilListed(tab, text string) {
	b.t.Helper()
	harness.Eventually(b.t, pageWithin, tab+" lists "+text, func() error {
		b.clicks(tab)
		if page := b.script(`document.body.innerText`); !strings.Contains(page, text) {
			return errors.New(page)
		}
		return nil
	})
}

func (b *checkedBrowser) runsTheCommandsThatAddANode() {
	shown := strings.Split(b.script(`[...document.querySelectorAll("#add pre")].map(e => e.textContent)
		.filter(text => text.startsWith("iapmesh")).join("\n")`), "\n")
	if len(shown) < 2 {
		b.t.Fatalf("the Add a node page shows the commands %q, want issue key and setup", shown)
	}

	run := func(command string, more ...string) string {
		cmd := exec.CommandContext(b.t.Context(), harness.Binary(b.t), append(strings.Fields(command)[1:], more...)...)
		cmd.Env, cmd.Dir = b.mesh.Env, b.mesh.Dir
		out, err := cmd.CombinedOutput()
		if err != nil {
			b.t.Fatalf("%s: %v\n%s", command, err, out)
		}
		return string(out)
	}

	printed := run(shown[0])
	for _, join := range shown[1:] {
		if !strings.Contains(printed, join+"\n") {
			b.t.Errorf("the page shows the command %q, but issue key does not print it:\n%s", join, printed)
		}
		run(join, "--help") // fails for an unknown flag
	}
}
