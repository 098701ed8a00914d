package e2e_test

import (
	"cmp"
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

// plant is a private network with two proxies that dial out, behind a NAT router that blocks all inbound
// connections. The test and a development mesh play the internet. Each of the three has its own network
// namespace.
//
// >test 198.51.100.1 ── 198.51.100.2 router 192.168.7.1 ── 192.168.7.2 plant
//
// The mesh's nodes advertise 127.0.0.1, so both ends translate that address in the kernel. No user-space
// program relays the traffic.
type plant struct {
	*harness.DevMesh
	t               *testing.T
	router, machine *hosts.Host
	proxies         []*plantProxy
	generation      int // the router forwards only connections that have this conntrack mark
}

const (
	plantAddress = "192.168.7.2"
	plantRoutes  = "plant-*,prod,build,orders"
)

// startPlant creates a plant and joins its proxies to a mesh. The caller must be running under
// harness.InOwnNetwork.
func startPlant(t *testing.T, m *harness.DevMesh) *plant {
	t.Helper()
	p := &plant{DevMesh: m, t: t}
	var router, machine int
	p.router, router = p.newHost()
	p.machine, machine = p.newHost()
	p.on(nil, fmt.Sprintf(`ip link add wan type veth peer name wan netns %d
		ip address add 198.51.100.1/24 dev wan; ip link set wan up
		ip route add 192.168.7.0/24 via 198.51.100.2
		echo 1 >/proc/sys/net/ipv4/conf/wan/route_localnet
		nft 'table ip t { chain in { type nat hook prerouting priority -100; iif wan dnat to 127.0.0.1; }; }'`, router))
	p.on(p.router, fmt.Sprintf(`ip link add lan type veth peer name lan netns %d
		ip address add 198.51.100.2/24 dev wan; ip link set wan up
		ip address add 192.168.7.1/24 dev lan; ip link set lan up
		echo 1 >/proc/sys/net/ipv4/ip_forward
		nft 'table ip t { chain out { type nat hook postrouting priority 100; oif wan masquerade random; }
			chain in { type filter hook input priority 0; policy drop; }
			chain pass { type filter hook forward priority 0; policy drop; }; }'`, machine))
	p.dropsConnections("")

	var ports, addresses []string
	for _, r := range p.Regions {
		_, port, _ := net.SplitHostPort(r.API)
		ports, addresses = append(ports, port), append(addresses, r.API)
	}
	p.on(p.machine, `ip link set lo up
		ip address add `+plantAddress+`/24 dev lan; ip link set lan up; ip route add default via 192.168.7.1
		echo 1 >/proc/sys/net/ipv4/conf/lan/route_localnet
		nft 'table ip t { chain source { type nat hook postrouting priority 100; oifname lan masquerade; }
			chain out { type nat hook output priority -100
				ip daddr 127.0.0.1 tcp dport {`+strings.Join(ports, ",")+`} dnat to 198.51.100.1; }; }'`)

	key := filepath.Join(p.Dir, "plant.key")
	p.Run("issue", "key", "--name", "plant", "--private", "--region", "plant", "--routes", plantRoutes, "--max-uses", "2",
		"--key-out", key)
	for i := range 2 {
		proxy := &plantProxy{plant: p, name: fmt.Sprintf("plant-%d", i+1), out: &harness.Output{}}
		harness.WriteFile(t, filepath.Join(p.Dir, proxy.name+".yaml"), fmt.Sprintf("{name: %s, region: plant, dial_out: true, "+
			"data_dir: %[1]s, stop_delay: 1s, join: {addresses: ['%s'], key: {file: %s}}}", proxy.name,
			strings.Join(addresses, "', '"), key))
		p.proxies = append(p.proxies, proxy)
		proxy.starts()
		t.Cleanup(func() {
			proxy.ends(syscall.SIGKILL)
			if harness.Healthy(t, proxy.out.String()); t.Failed() {
				t.Logf("last output of %s:\n%s", proxy.name, harness.Tail(proxy.out.String(), 30))
			}
		})
	}

	p.isConnected(p.proxies...)
	return p
}

// newHost creates a network namespace, and returns it with the PID of the process that keeps it alive.
func (p *plant) newHost() (_ *hosts.Host, pid int) {
	p.t.Helper()
	cmd := exec.CommandContext(p.t.Context(), "sleep", "infinity")
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	if err := cmd.Start(); err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(func() { _ = cmd.Wait() })
	h, err := hosts.Open(fmt.Sprintf("/proc/%d/ns/net", cmd.Process.Pid))
	if err != nil {
		p.t.Fatal(err)
	}
	return h, cmd.Process.Pid
}

// on runs a shell script on a host, or in the test's own namespace if h is nil.
func (p *plant) on(h *hosts.Host, script string) string {
	p.t.Helper()
	cmd, out, start := exec.Command("sh", "-ec", script), &harness.Output{}, (*exec.Cmd).Start
	if cmd.Stdout, cmd.Stderr = out, out; h != nil {
		start = h.Start
	}
	if err := cmp.Or(start(cmd), cmd.Wait()); err != nil {
		p.t.Fatalf("script %s failed: %v\n%s", script, err, out)
	}
	return out.String()
}

// dropsConnections makes the router silently drop all packets of existing connections. If rule is not
// empty, that nftables rule is evaluated first.
func (p *plant) dropsConnections(rule string) {
	p.t.Helper()
	p.generation++
	p.on(p.router, fmt.Sprintf(`nft 'flush chain ip t pass; table ip t { chain pass {
		iif lan tcp flags syn / syn,ack ct state new ct mark set %d
		%s
		ct mark %[1]d accept; }; }'`, p.generation, rule))
}

// listen opens a listener on a free port in the private network.
func (p *plant) listen() net.Listener { return p.listenAt(plantAddress + ":0") }

func (p *plant) listenAt(address string) (l net.Listener) {
	p.t.Helper()
	if err := p.machine.Do(func() (err error) {
		l, err = net.Listen("tcp", address)
		return err
	}); err != nil {
		p.t.Fatal(err)
	}
	p.t.Cleanup(func() { l.Close() })
	return l
}

// isConnected waits until the proxies have reported, after this call, that they are connected to all nodes.
func (p *plant) isConnected(proxies ...*plantProxy) {
	p.t.Helper()
	asked := time.Now()
	harness.Eventually(p.t, harness.DoneWithin, "the proxies are connected", func() error {
		status, err := p.Status()
		connected := map[string]bool{}
		for _, n := range status.Nodes {
			connected[n.Node.Name] = n.ReportedAt.AsTime().After(asked) &&
				int(n.Report.GetDialOut().GetConnected()) == len(p.Regions)
		}
		for _, proxy := range proxies {
			if !connected[proxy.name] {
				return cmp.Or(err, fmt.Errorf("%s is not", proxy.name))
			}
		}
		return nil
	})
}

type plantProxy struct {
	*plant
	name    string
	program string // if set, the binary to run instead of the one under test
	moreEnv []string
	process *exec.Cmd
	out     *harness.Output
}

func (p *plantProxy) starts() {
	p.t.Helper()
	p.process = exec.Command(cmp.Or(p.program, harness.Binary(p.t)), "run", "--config", p.name+".yaml")
	p.process.Dir, p.process.Env, p.process.Stdout, p.process.Stderr = p.Dir, slices.Concat(p.Env, p.moreEnv), p.out, p.out
	p.process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := p.machine.Start(p.process); err != nil {
		p.t.Fatal(err)
	}
}

func (p *plantProxy) ends(by syscall.Signal) {
	_ = p.process.Process.Signal(by) // it may have exited already
	_ = p.process.Wait()
}
