package deploy_test

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// inOwnFolders is a wrapper script that stands in for the packaged binary. It redirects setup to $HOME, so
// that this machine's /etc and /var/lib stay untouched.
const inOwnFolders = `#!/bin/sh
case "$*" in
"setup --open"*) exec "$PROGRAM" "$@" --config-dir "$HOME/etc" ;;
setup*) exec "$PROGRAM" "$@" --config-dir "$HOME/etc" --data-dir "$HOME/data" ;;
esac
exec "$PROGRAM" "$@"
`

// ownSettings is appended to each node.yaml to speed up the test.
const ownSettings = "# mine\nstop_delay: 0s\ncontrol: {promote_after: 1s}\naudit: {segment_bytes: 1048576}\n"

// guideSection returns the text below a second-level heading of a page in docs/, and its shell blocks.
func guideSection(t *testing.T, page, heading string, blockCount int) (text string, blocks []string) {
	t.Helper()
	data, err := os.ReadFile(filepath.Join("../docs", page))
	must.Do(t, err)

	_, text, _ = strings.Cut(string(data), "\n## "+heading+"\n")
	text, _, _ = strings.Cut(text, "\n## ")
	for _, m := range guideCommands.FindAllStringSubmatch(text, -1) {
		blocks = append(blocks, m[1])
	}
	if len(blocks) != blockCount {
		t.Fatalf("%s, section %q has %d shell blocks, want %d", page, heading, len(blocks), blockCount)
	}
	return text, blocks
}

// guideMachine is a host on which a new user types the guide's commands. The test stands in for apt and
// systemd; TestReleaseInstallsPackage uses the real ones.
type guideMachine struct {
	*installGuideUser
	name, address string
	host          *hosts.Host
	home          string // also the working directory, so that machines share no files
	program       string // the installed binary
	service       *harness.Terminal
}

func (m *guideMachine) command(line string) *exec.Cmd {
	cmd := exec.Command("sh", "-ec", strings.ReplaceAll(line, "/etc/iapmesh", `"$HOME/etc"`))
	cmd.Dir, cmd.Env = m.home, []string{"HOME=" + m.home, "PATH=" + m.dir + ":" + os.Getenv("PATH"),
		"PROGRAM=" + m.program, "SSL_CERT_FILE=" + m.authority.CertFile(), "NO_COLOR=1"}
	return cmd
}

func (m *guideMachine) terminal(line string) *harness.Terminal {
	m.t.Helper()
	return harness.OpenTerminalBy(m.t, m.command(line), m.host.Start)
}

// output runs a command and returns its standard output, even if it fails.
func (m *guideMachine) output(line string) ([]byte, error) {
	var stdout, stderr bytes.Buffer
	cmd := m.command(line)
	cmd.Stdout, cmd.Stderr = &stdout, &stderr

	err := m.host.Start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		err = fmt.Errorf("%w: %s", err, &stderr)
	}
	return stdout.Bytes(), err
}

// eventually repeats a command until it succeeds and prints all the texts. It returns the output.
func (m *guideMachine) eventually(line string, texts ...string) (out []byte) {
	m.t.Helper()
	harness.Eventually(m.t, 2*time.Minute, m.name+" runs "+line, func() (err error) {
		out, err = m.output(line)
		for _, text := range texts {
			if !bytes.Contains(out, []byte(text)) {
				return errors.Join(err, fmt.Errorf("expected %q in:\n%s", text, out))
			}
		}
		return err
	})
	return out
}

func (m *guideMachine) sends(file string, to *guideMachine) {
	m.t.Helper()
	must.Do(m.t, os.Rename(filepath.Join(m.home, file), filepath.Join(to.home, file)))
}

func (m *guideMachine) nodeYAML() string {
	m.t.Helper()
	data, err := os.ReadFile(filepath.Join(m.home, "etc", "node.yaml"))
	must.Do(m.t, err)
	return string(data)
}

func (m *guideMachine) startsService() {
	m.t.Helper()
	const config = " --config /etc/iapmesh/node.yaml"
	m.service = m.terminal("iapmesh check" + config + "; exec iapmesh run" + config)
}

// follows runs a shell block from a guide and returns its output. Only setup may prompt, and only with the
// given prompts.
func (m *guideMachine) follows(block string, answers ...harness.Exchange) (shown string) {
	m.t.Helper()
	commands := strings.Split(strings.TrimSpace(block), "\n")
	if len(commands) > 3 || strings.ContainsAny(block, ";&|") {
		m.t.Errorf("a guide step must have at most three commands, without ; & or |:\n%s", block)
	}

	for _, line := range commands {
		switch {
		case strings.HasPrefix(line, "apt-get install "):
		case line == "systemctl restart iapmesh":
			must.Do(m.t, m.service.Cmd.Process.Signal(syscall.SIGTERM))
			m.service.Ends(0)
			m.startsService()
		case line == "systemctl enable --now iapmesh":
			must.Do(m.t, os.WriteFile(filepath.Join(m.home, "etc", "node.yaml"), []byte(m.nodeYAML()+ownSettings), 0))
			m.startsService()
		case strings.HasPrefix(line, "iapmesh setup"):
			term := m.terminal(line)
			term.Answers(answers...)
			shown += term.Ends(0)
		case strings.HasPrefix(line, "iapmesh "):
			shown += m.terminal(line + " --timeout 1m").Ends(0) // a longer timeout, for busy machines
		default:
			shown += m.terminal(line).Ends(0)
		}
	}
	return shown
}

func runHosts(t *testing.T, addresses ...string) *hosts.Network {
	t.Helper()
	var places []hosts.Place
	for _, address := range addresses {
		places = append(places, hosts.Place{Name: address, Region: "eu", Address: netip.MustParseAddr(address)})
	}

	network, err := hosts.New(places...)
	if fault.Is(err, fault.Unavailable) {
		harness.Lacks(t, "root and /dev/net/tun, for hosts of their own: "+err.Error())
	}
	if err != nil {
		t.Fatal(err)
	}

	ctx, stop := context.WithCancel(context.WithoutCancel(t.Context()))
	networkDone := make(chan error, 1)
	go func() { networkDone <- network.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		<-networkDone
	})
	return network
}
