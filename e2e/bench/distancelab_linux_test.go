package bench_test

import (
	"context"
	"fmt"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	nearIP, farIP, siteIP, controlIP = "10.1.0.1", "10.2.0.1", "10.3.0.1", "10.2.0.2"

	distanceDomain = "mesh.test"
)

// defaultSysctls pins the defaults of Debian 12, so that results do not depend on this machine's settings. In
// addition, new connections learn nothing from earlier ones, and loopback connections are not paced.
func defaultSysctls() []string {
	return []string{
		"net.ipv4.tcp_wmem=4096 16384 4194304", "net.ipv4.tcp_rmem=4096 131072 6291456",
		"net.ipv4.tcp_slow_start_after_idle=1", "net.ipv4.tcp_no_metrics_save=1", "net.ipv4.tcp_congestion_control=reno",
	}
}

// distanceLab is four hosts, each with a node of the same name. Packets between regions are delayed.
//
// >near the users, the identity provider, a proxy and nginx
// >far the applications, a proxy and nginx
// >control the control node and aggregator, in the far region
// >site the applications and a proxy with dial_out, behind NAT
type distanceLab struct {
	*harness.MixedMesh
	network   *hosts.Network
	rtt       atomic.Int64 // the link's round-trip time, as a time.Duration
	cert, key string
	app       *distanceApp
	nginx     []*exec.Cmd
	cookies   map[string][]string // for each host name, the Cookie header of each user
}

func startDistanceLab(t *testing.T) *distanceLab {
	t.Helper()
	needsProgram(t, "nginx", "Debian's nginx-light")
	needsProgram(t, "nft", "Debian's nftables")
	needsProgram(t, "ip", "Debian's iproute2")
	needsProgram(t, "sysctl", "Debian's procps")

	l := &distanceLab{MixedMesh: &harness.MixedMesh{CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir())}}
	l.Env, l.Profile = harness.WithProxy(l.Env, ""), filepath.Join(l.Dir, "profile.json")

	var err error
	l.CA = must.Get(ca.Open(filepath.Join(l.Dir, "ca"), distanceDomain, "10.0.0.0/8"))
	l.cert, l.key, err = l.CA.WriteLeaf(filepath.Join(l.Dir, "ca"), "all",
		"auth."+distanceDomain, "far."+distanceDomain, "site."+distanceDomain, nearIP)
	must.Do(t, err)

	l.startNetwork()
	l.serveApplications()
	l.startMesh()
	t.Cleanup(l.stopNginx)
	return l
}

func (l *distanceLab) startNetwork() {
	places := []hosts.Place{
		{Name: "control", Region: "far", Address: netip.MustParseAddr(controlIP)},
		{Name: "near", Region: "near", Address: netip.MustParseAddr(nearIP)},
		{Name: "far", Region: "far", Address: netip.MustParseAddr(farIP)},
		{Name: "site", Region: "site", Address: netip.MustParseAddr(siteIP)},
	}
	var err error
	if l.network, err = hosts.New(places...); err != nil {
		l.T.Fatalf("this benchmark needs root and /dev/net/tun: %v", err)
	}

	l.network.Delay = func(from, to string) time.Duration {
		if from == to {
			return 0
		}
		return time.Duration(l.rtt.Load()) / 2
	}
	ctx, stop := context.WithCancel(context.Background())
	l.T.Cleanup(stop)
	go l.network.Run(ctx)

	for _, p := range places {
		l.Nodes = append(l.Nodes, &harness.MixedNode{Name: p.Name, Region: p.Region, Mesh: l.MixedMesh,
			Out: &harness.Output{}, Launch: l.network.Host(p.Name).Start, Program: harness.Binary(l.T)})
	}
	must.Do(l.T, l.execEverywhere("ip", "link", "set", "wan0", "txqueuelen", "30000"))
	must.Do(l.T, l.network.Host("site").Do(func() error {
		return harness.Exec("nft", `table ip nat {
			chain out { type nat hook postrouting priority 100; oif wan0 masquerade random; }
			chain in { type filter hook input priority 0; iif wan0 ct state new drop; }; }`)
	}))
}

// execEverywhere runs a command in the network namespace of each host.
func (l *distanceLab) execEverywhere(name string, args ...string) error {
	for _, n := range l.Nodes {
		if err := l.network.Host(n.Name).Do(func() error { return harness.Exec(name, args...) }); err != nil {
			return err
		}
	}
	return nil
}

// setCongestionControl selects the algorithm for new connections between hosts.
func (l *distanceLab) setCongestionControl(name string) error {
	return l.execEverywhere("ip", "route", "replace", "10.0.0.0/8", "dev", "wan0", "congctl", name)
}

// restart applies a scenario. It restarts all proxies, because connections keep their congestion state.
func (l *distanceLab) restart(s distanceScenario) {
	l.network.Break()
	l.rtt.Store(0)
	l.stopNginx()
	for _, n := range slices.Backward(l.proxies()) {
		n.Stop()
	}

	// Set the delay before the first connection, or TCP would remember a minimum round trip of zero.
	must.Do(l.T, l.execEverywhere("sysctl", slices.Concat([]string{"-qw"}, defaultSysctls(), s.sysctls)...))
	l.rtt.Store(int64(s.rtt))
	for _, n := range l.proxies() {
		n.Start(n.Program)
	}
	l.startNginx("far", farIP, "", appAddress, stalledAddress)
	l.startNginx("near", nearIP, "s", farIP+":9443", farIP+":9443")

	for _, path := range slices.Backward(allPaths()) {
		if includes(s.paths, path) {
			c := l.client(s, path)
			harness.Eventually(l.T, harness.ReadyWithin, "the path "+path+" works", func() error {
				u := c.user(0)
				defer u.close()
				return u.get(l.T.Context(), 1, nil)
			})
		}
	}

	if s.loss > 0 {
		l.network.Break(hosts.Lose("near", "*", s.loss))
	}
}

// startNginx starts nginx as one hop of the path, with keep-alive and without buffering. secure is "s" if
// the next hop uses TLS.
func (l *distanceLab) startNginx(host, ip, secure, next, stalled string) {
	config := strings.NewReplacer("ADDRESS", ip, "SECURE", secure, "NEXT", next, "STALLED", stalled,
		"CERT", l.cert, "KEY", l.key).Replace(`daemon off;
master_process off;
pid pid;
error_log stderr crit;
events {}
http {
  access_log off;
  client_body_temp_path temp;
  proxy_temp_path temp;
  fastcgi_temp_path temp;
  uwsgi_temp_path temp;
  scgi_temp_path temp;
  keepalive_timeout 10m;
  upstream web { server NEXT max_fails=0; keepalive 64; keepalive_timeout 10m; }
  upstream grpc { server NEXT max_fails=0; keepalive 64; keepalive_timeout 10m; }
  map $http_upgrade $connection_upgrade { default upgrade; '' ''; }
  server {
    listen ADDRESS:9443 ssl http2;
    ssl_certificate CERT;
    ssl_certificate_key KEY;
    ssl_protocols TLSv1.3;
    proxy_ssl_protocols TLSv1.3;
    grpc_ssl_protocols TLSv1.3;
    client_max_body_size 0;
    client_body_buffer_size 64k;
    proxy_buffering off;
    proxy_request_buffering off;
    proxy_buffer_size 64k;
    proxy_buffers 4 64k;
    proxy_http_version 1.1;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection $connection_upgrade;
    location / { proxy_pass httpSECURE://web; }
    location /grpc { grpc_pass grpcSECURE://grpc; }
    location /stalled { grpc_pass grpcSECURE://STALLED; }
  }
}
`)

	cmd := exec.Command("nginx", "-e", "stderr", "-p", l.T.TempDir(), "-c", l.Write(host+".conf", config))
	cmd.Stderr, cmd.SysProcAttr = os.Stderr, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	must.Do(l.T, l.network.Host(host).Start(cmd))
	l.nginx = append(l.nginx, cmd)
}

func (l *distanceLab) stopNginx() {
	for _, cmd := range l.nginx {
		_ = cmd.Process.Kill()
		_ = cmd.Wait()
	}
	l.nginx = nil
}

// peakMemory returns the highest resident memory of each proxy since the last call, in MiB.
func (l *distanceLab) peakMemory() (peaks []float64) {
	for _, n := range l.proxies() {
		pid := n.Cmd.Process.Pid
		peaks = append(peaks, harness.ProcessStatus(l.T, pid, "VmHWM")/1024)
		harness.WriteFile(l.T, fmt.Sprintf("/proc/%d/clear_refs", pid), "5") // resets the peak
	}
	return peaks
}

// checkNoOverflow fails the test if the link dropped packets because it could not keep up.
func (l *distanceLab) checkNoOverflow() {
	const transmitDrops = 11 // the column in /proc/net/dev
	for _, n := range l.proxies() {
		table := must.Get(os.ReadFile(fmt.Sprintf("/proc/%d/net/dev", n.Cmd.Process.Pid)))
		_, counters, _ := strings.Cut(string(table), "wan0:")
		if drops := strings.Fields(counters)[transmitDrops]; drops != "0" {
			l.T.Errorf("the link dropped %s packets from %s: stop other programs, or raise RTT", drops, n.Name)
		}
	}
}
