package deploy_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/internal/dev"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/testkit/hosts"
)

// threeRegionsHeading begins the part of docs/install.md that goes on from one node.
const threeRegionsHeading = "\n## Three regions\n"

// inOwnFolders stands for the program of the package, and keeps /etc and /var/lib of this machine out of it.
const inOwnFolders = `#!/bin/sh
case "$*" in
"setup --open"*) exec "$PROGRAM" "$@" --config-dir "$HOME/etc" ;;
setup*) exec "$PROGRAM" "$@" --config-dir "$HOME/etc" --data-dir "$HOME/data" ;;
esac
exec "$PROGRAM" "$@"
`

// ownSettings are added to each node.yaml. They make the test short.
const ownSettings = "# mine\nstop_delay: 0s\ncontrol: {promote_after: 1s}\naudit: {segment_bytes: 1048576}\n"

// guideMachine is a host on which a newcomer types commands. The test stands in for apt and systemd:
// TestReleaseInstallsPackage has the real ones.
type guideMachine struct {
	*newcomer
	host    *hosts.Host
	home    string
	service *harness.Terminal
}

func (m *guideMachine) shell(line string) *harness.Terminal {
	m.t.Helper()
	cmd := exec.Command("sh", "-ec", line)
	cmd.Dir, cmd.Env = m.dir, []string{"HOME=" + m.home, "PATH=" + m.dir + ":" + os.Getenv("PATH"),
		"PROGRAM=" + harness.Binary(m.t), "SSL_CERT_FILE=" + m.authority.CertFile(), "NO_COLOR=1"}
	return harness.OpenTerminalBy(m.t, cmd, m.host.Start)
}

func (m *guideMachine) nodeYAML() string {
	m.t.Helper()
	data, err := os.ReadFile(filepath.Join(m.home, "etc", "node.yaml"))
	if err != nil {
		m.t.Fatal(err)
	}
	return string(data)
}

// follows runs a block of the guide, and returns what it has shown. Only setup may ask, and only for the answers.
func (m *guideMachine) follows(block string, answers ...harness.Exchange) (shown string) {
	m.t.Helper()
	commands := strings.Split(strings.TrimSpace(block), "\n")
	if len(commands) > 3 || strings.ContainsAny(block, ";&|") {
		m.t.Errorf("want at most three commands for each machine:\n%s", block)
	}
	for _, line := range commands {
		switch {
		case strings.HasPrefix(line, "apt-get install "):
			continue
		case line == "systemctl restart iapmesh":
			_ = m.service.Cmd.Process.Signal(syscall.SIGTERM)
			m.service.Ends(0)
		case line == "systemctl enable --now iapmesh":
			if err := os.WriteFile(filepath.Join(m.home, "etc", "node.yaml"), []byte(m.nodeYAML()+ownSettings), 0); err != nil {
				m.t.Fatal(err)
			}
		default:
			if !strings.HasPrefix(line, "iapmesh setup") {
				line += " --timeout 1m" // for a busy machine
			}
			term := m.shell(line)
			if strings.HasPrefix(line, "iapmesh setup") {
				term.Answers(answers...)
			}
			shown += term.Ends(0)
			continue
		}
		m.service = m.shell(`iapmesh check --config "$HOME/etc/node.yaml"; exec iapmesh run --config "$HOME/etc/node.yaml"`)
	}
	return shown
}

func (m *guideMachine) sees(command, pattern string) {
	m.t.Helper()
	harness.Eventually(m.t, time.Minute, command+" shows "+pattern, func() error {
		term := m.shell(command + " || true")
		if shown := term.Ends(0); !regexp.MustCompile(pattern).MatchString(shown) {
			return errors.New(shown)
		}
		return nil
	})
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
	carried := make(chan error, 1)
	go func() { carried <- network.Run(ctx) }()
	t.Cleanup(func() {
		stop()
		<-carried
	})
	return network
}

// TestInstallGoesOnToThreeRegions types the commands and the answers of docs/install.md on three hosts.
func TestInstallGoesOnToThreeRegions(t *testing.T) {
	t.Parallel()
	const officeAddress = "10.9.0.1"
	addresses := []string{"10.1.0.1", "10.2.0.1", "10.3.0.1"}
	network := runHosts(t, append(addresses, officeAddress)...)
	office := network.Host(officeAddress)
	n := &newcomer{t: t, dir: t.TempDir(), domain: "example.localhost"}
	install := n.prepares(func() (net.Listener, error) { return office.Listen(0) }, officeAddress)["Package"]
	guide, err := os.ReadFile("../docs/install.md")
	if err := errors.Join(err, os.WriteFile(filepath.Join(n.dir, "iapmesh"), []byte(inOwnFolders), 0o755)); err != nil {
		t.Fatal(err)
	}
	_, section, _ := strings.Cut(string(guide), threeRegionsHeading)
	section, _, _ = strings.Cut(section, "\n## ")
	blocks := guideCommands.FindAllStringSubmatch(section, -1)
	if len(blocks) != 2 {
		t.Fatalf("%d blocks of commands, want one for the first machine and one for the others", len(blocks))
	}
	var machines []*guideMachine
	for _, address := range addresses {
		machines = append(machines, &guideMachine{newcomer: n, host: network.Host(address), home: t.TempDir()})
	}

	first := machines[0]
	first.follows(install, n.answers...)
	first.sees(`cat "$HOME/etc/mesh.yaml"`, `upstreams: .*region: main`)
	first.sees("iapmesh get keys", `\A[^\n]*\nsetup +exhausted [^\n]*\n\z`)
	shown := first.follows(blocks[0][1])
	key, printed := regexp.MustCompile(`iapk_\w+`).FindString(shown), regexp.MustCompile(`iapmesh setup --join[^\r]*`).FindString(shown)
	if key == "" || !slices.Contains(strings.Split(blocks[1][1], "\n"), printed) || !strings.HasSuffix(first.nodeYAML(), ownSettings) {
		t.Fatalf("the guide does not have the command that key issue prints, or settings are lost:\n%s\n%s", shown, first.nodeYAML())
	}
	for i, here := range []*strings.Replacer{
		strings.NewReplacer("iapk_…", key, addresses[1], ""), // Enter takes the address that the mesh sees
		strings.NewReplacer("iapk_…", key, addresses[1], addresses[2], "us-east", "ap-south", "ctl-2", "ctl-3"),
	} {
		var answers []harness.Exchange
		for _, m := range guideAnswer.FindAllStringSubmatch(section, -1) {
			answers = append(answers, harness.Exchange{Prompt: m[1], Answer: here.Replace(m[2])})
		}
		shown := machines[i+1].follows(blocks[1][1], answers...)
		if strings.Contains(shown, key[22:40]) || strings.Contains(shown, "warning") ||
			!strings.Contains(shown, fmt.Sprintf("the mesh reaches this machine at %s:7443 (TCP), %[1]s:7946 (TCP), %[1]s:7946 (UDP)", addresses[i+1])) {
			t.Errorf("it shows the key or a warning, or has not checked the ports:\n%s", shown)
		}
	}
	first.sees("iapmesh status", "3 of 3 control nodes vote")
	for _, address := range addresses {
		n.signsIn(dev.Config{Dial: func(ctx context.Context, network, to string) (net.Conn, error) {
			return office.Dial(ctx, network, strings.Replace(to, "127.0.0.1", address, 1))
		}}, time.Now())
	}
}
