package e2e_test

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

// Two sites reach a development mesh through a single address. Each host in the diagram is a network
// namespace.
//
// >test 198.51.100.1 ── 198.51.100.2 router 192.168.7.1 ── 192.168.7.2 natted 192.168.8.1 ── 192.168.8.2
// proxied
//
// The kernel of the test's namespace acts as a load balancer: it forwards port 443 to two proxies in turn.
// The router does NAT and blocks all other outbound traffic. Squid runs on natted, and is the only thing
// that proxied can reach.
const (
	entranceIP   = "198.51.100.1"
	outerAddress = "198.51.100.2"
	entranceName = "sites.example.test" // only Squid can resolve this name
	squidAddress = "192.168.8.1:3128"
	squidProgram = "/usr/sbin/squid"
	siteApp      = "127.0.0.1:80" // the application's address on each site's machine
)

type sitesStory struct {
	*harness.DevMesh
	t               *testing.T
	natted, proxied *plant
	ana             *harness.Person
	ssh             *sshStory
	postgres        *postgresStory
}

func TestSitesBehindNATConnectThroughSquidProxy(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat(squidProgram); err != nil {
		harness.Lacks(t, "squid")
	}
	old, programs := harness.Released(t), debianPostgres(t)
	if !harness.InOwnNetwork(t) {
		return
	}

	s := &sitesStory{DevMesh: harness.StartMesh(t), t: t}
	s.ana = s.Person("ana")
	s.buildNetwork()
	squidLog := s.startSquid()

	t.Log("a site that runs the previous release and dials the nodes directly keeps working")
	here, err := hosts.Open(fmt.Sprintf("/proc/%d/ns/net", s.Cmd.Process.Pid))
	if err != nil {
		t.Fatal(err)
	}
	direct := &plant{DevMesh: s.DevMesh, t: t, machine: here}
	s.Run("issue", "key", "--name", "direct", "--private", "--region", "direct", "--routes", "direct-*", "--key-out", "direct.key")
	s.startSite(&plantProxy{plant: direct, name: "direct", program: old},
		"region: direct, join: {addresses: ['"+s.Regions[0].API+"'], key: {file: direct.key}}")
	s.offersHTTP("direct", "direct", direct)
	s.isServedBy("direct", "direct")

	meshYAML, err := os.ReadFile(s.MeshYAML)
	if err != nil {
		t.Fatal(err)
	}
	harness.WriteFile(t, s.MeshYAML, strings.Replace(string(meshYAML), "\nname: mesh\n", "\nname: mesh\nentrance: "+entranceIP+"\n", 1))
	s.Run("apply", "-f", s.MeshYAML, "--wait")
	s.isServedBy("direct", "direct")

	same := func(testing.TB) *harness.DevMesh { return s.DevMesh }
	s.ssh, s.postgres = startSSHStoryIn(t, same, ""), startPostgresStoryIn(t, same, programs)
	for name, cidrs := range map[string]string{"outer": outerAddress + "/32", "inner": "192.168.0.0/16,127.0.0.0/8," + entranceIP + "/32"} {
		s.Run("issue", "key", "--name", name, "--private", "--region", "plant", "--routes", plantRoutes, "--max-uses", "2",
			"--cidr", cidrs, "--key-out", name+".key")
	}

	for i, setupCase := range []struct {
		name, entrance, proxy string
		at                    *plant
	}{
		{"natted", entranceIP, "", s.natted},
		{"proxied", entranceName, "http://" + squidAddress, s.proxied},
	} {
		t.Log("a site on " + setupCase.name)
		start := func(name, key string) *plantProxy {
			return s.startSite(&plantProxy{plant: setupCase.at, name: name, moreEnv: harness.WithProxy(nil, setupCase.proxy)},
				"region: plant, entrance: "+setupCase.entrance+", join: {key: {file: "+key+".key}}")
		}
		refused := start(setupCase.name+"-refused", "inner")
		harness.Eventually(t, harness.DoneWithin, "the join is refused because --cidr does not match the NAT's outer address", func() error {
			return harness.Contains(refused.out.String(), "source_cidrs: "+outerAddress+" is in none of")
		})
		refused.ends(syscall.SIGKILL)

		site := start(setupCase.name, "outer")
		s.offersHTTP("plant", setupCase.name, setupCase.at)
		s.isServedBy("plant", setupCase.name)
		s.servesGateways(setupCase.at, setupCase.name, i == 0)
		site.ends(syscall.SIGTERM)
		s.Run("delete", "node", setupCase.name)
	}
	s.isServedBy("direct", "direct") // its node.yaml still has no entrance
	s.VerifiesAuditLog()

	joins := s.Run("query", "audit", "--kind", "join", "--limit", "0", "-o", "json")
	for _, name := range []string{"natted", "proxied"} {
		if !hasLineWith(joins, `"name":"`+name+`"`, `"source":"`+outerAddress+`"`) {
			t.Errorf("the audit log has no record that %s joined from %s:\n%s", name, outerAddress, joins)
		}
	}

	if out := s.natted.on(nil, "nft list table ip t"); strings.Contains(out, "packets 0 ") {
		t.Errorf("a load balancer rule matched 0 packets, want both proxies used:\n%s", out)
	}

	harness.Eventually(t, harness.DoneWithin, "Squid has logged its tunnels", func() error {
		log, _ := os.ReadFile(squidLog)
		for line := range strings.Lines(string(log)) {
			if !strings.Contains(line, " CONNECT "+entranceName+":443 ") && strings.HasSuffix(line, "\n") {
				t.Fatalf("Squid logged a request other than CONNECT to the tunnel endpoint: %s", line)
			}
		}
		return harness.Contains(string(log), "TCP_TUNNEL/200")
	})
}

func hasLineWith(text, first, second string) bool {
	for line := range strings.Lines(text) {
		if strings.Contains(line, first) && strings.Contains(line, second) {
			return true
		}
	}
	return false
}

func (s *sitesStory) buildNetwork() {
	s.t.Helper()
	p, q := &plant{DevMesh: s.DevMesh, t: s.t}, &plant{DevMesh: s.DevMesh, t: s.t}
	s.natted, s.proxied = p, q
	var router, natted, proxied int
	p.router, router = p.newHost()
	p.machine, natted = p.newHost()
	q.machine, proxied = q.newHost()

	p.on(nil, fmt.Sprintf(`ip link add wan type veth peer name wan netns %d
		ip address add %s/24 dev wan; ip link set wan up
		echo 1 >/proc/sys/net/ipv4/conf/wan/route_localnet
		nft 'table ip t { chain in { type nat hook prerouting priority -100
			iif wan tcp dport 443 numgen inc mod 2 == 0 counter dnat to %s
			iif wan tcp dport 443 counter dnat to %s; }; }'`, router, entranceIP, s.In("eu-west").Proxy, s.In("us-east").Proxy))
	p.on(p.router, fmt.Sprintf(`ip link add lan type veth peer name lan netns %d
		ip address add %s/24 dev wan; ip link set wan up
		ip address add 192.168.7.1/24 dev lan; ip link set lan up
		echo 1 >/proc/sys/net/ipv4/ip_forward
		nft 'table ip t { chain out { type nat hook postrouting priority 100; oif wan masquerade random; }
			chain in { type filter hook input priority 0; policy drop; }
			chain pass { type filter hook forward priority 0; policy drop
				ct state established accept
				iif lan ip daddr %s tcp dport 443 accept; }; }'`, natted, outerAddress, entranceIP))
	p.on(p.machine, fmt.Sprintf(`ip link set lo up
		ip address add %s/24 dev lan; ip link set lan up; ip route add default via 192.168.7.1
		ip link add inner type veth peer name inner netns %d
		ip address add 192.168.8.1/24 dev inner; ip link set inner up`, plantAddress, proxied))
	q.on(q.machine, "ip link set lo up; ip address add 192.168.8.2/24 dev inner; ip link set inner up")
}

// startSquid runs Squid with Debian's configuration, which allows CONNECT only to port 443. Squid leaves no
// files or processes outside its namespaces. It returns the path of the access log.
func (s *sitesStory) startSquid() (log string) {
	s.t.Helper()
	dir, err := os.MkdirTemp("", "iapmesh-squid-") // Squid's user cannot access t.TempDir
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { os.RemoveAll(dir) })

	debian, err := os.ReadFile("/etc/squid/squid.conf")
	if err != nil {
		s.t.Fatal(err)
	}
	harness.WriteFile(s.t, dir+"/hosts", entranceIP+" "+entranceName+"\n")
	harness.WriteFile(s.t, dir+"/squid.conf", strings.NewReplacer(
		"\nhttp_port 3128\n", "\nhttp_port "+squidAddress+"\n",
		"\ninclude /etc/squid/conf.d/*.conf\n", "\nhttp_access allow localnet\n",
	).Replace(string(debian))+strings.ReplaceAll(`
		hosts_file DIR/hosts
		dns_nameservers 127.0.0.1
		visible_hostname squid
		pinger_enable off
		netdb_filename none
		pid_filename none
		coredump_dir DIR
		cache_log DIR/cache.log
		access_log stdio:DIR/access.log
		max_filedescriptors 1024
		`, "DIR", dir))

	// Squid drops root, which clears its parent-death signal. So a shell stays as its parent, and the PID
	// namespace ends with that shell.
	cmd := exec.CommandContext(s.t.Context(), "unshare", "--mount", "--pid", "--kill-child", "sh", "-ec",
		`chown -R proxy .; mount -t tmpfs none /dev/shm; "$0" -N -d 1 -f "$PWD/squid.conf"; exit`, squidProgram)
	out := &harness.Output{}
	cmd.Dir, cmd.Stdout, cmd.Stderr = dir, out, out
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	if err := s.natted.machine.Start(cmd); err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(func() { _ = cmd.Wait() })

	harness.Eventually(s.t, harness.DoneWithin, "Squid listens", func() error { return harness.Contains(out.String(), "Accepting HTTP Socket connections") })
	return filepath.Join(dir, "access.log")
}

// startSite starts a proxy that dials out. fields holds additional settings for its node.yaml.
func (s *sitesStory) startSite(p *plantProxy, fields string) *plantProxy {
	s.t.Helper()
	harness.WriteFile(s.t, filepath.Join(s.Dir, p.name+".yaml"),
		fmt.Sprintf("{name: %s, data_dir: %[1]s, dial_out: true, stop_delay: 0s, %s}", p.name, fields))
	p.out = &harness.Output{}
	p.starts()

	s.t.Cleanup(func() {
		p.ends(syscall.SIGKILL)
		if harness.Healthy(s.t, p.out.String()); s.t.Failed() {
			s.t.Logf("last output of %s:\n%s", p.name, harness.Tail(p.out.String(), 30))
		}
	})
	return p
}

// offersHTTP starts an application that responds with text on the given machine, and adds a route to it in
// the region.
func (s *sitesStory) offersHTTP(region, text string, at *plant) {
	s.t.Helper()
	app := &httptest.Server{Config: &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, text)
	})}}
	app.Listener = at.listenAt(siteApp)
	app.Start()
	s.t.Cleanup(app.Close)

	harness.WriteFile(s.t, filepath.Join(s.Dir, "app.yaml"), fmt.Sprintf("{kind: Route, name: %s-app, hosts: [%[1]s.localhost], "+
		"upstreams: [{url: '%s', region: %[1]s}], identity_providers: [dev], allow: [{emails: [ana@example.com]}]}", region, app.URL))
	s.Run("apply", "-f", "app.yaml", "--wait")
}

// isServedBy requests a site's application through every region, including the one whose proxy is not
// behind the load balancer. It then checks that the site wrote an audit record.
func (s *sitesStory) isServedBy(region, text string) {
	s.t.Helper()
	host := region + ".localhost"
	var last harness.Answer
	for _, r := range s.Regions {
		in := s.In(r.Name)
		harness.Eventually(s.t, harness.DoneWithin, text+" serves in "+r.Name, func() (err error) {
			if last, err = s.ana.Tries(in, host, "/"); err == nil && last.Status == http.StatusUnauthorized {
				s.ana.SignsInAt(in.URL(host, "/"))
			}
			if err == nil && string(last.Body) != text {
				err = fmt.Errorf("status %d: %s", last.Status, last.Body)
			}
			return err
		})
	}

	harness.Eventually(s.t, harness.DoneWithin, "the record of "+text+" arrives", func() error {
		out, _ := s.Try("query", "audit", "--request", last.ID, "-o", "json")
		return harness.Contains(out, `"region":"`+region+`"`)
	})
}

// servesGateways uses SSH and PostgreSQL through a site. The first site moves their routes to its region.
func (s *sitesStory) servesGateways(p *plant, name string, first bool) {
	s.t.Helper()
	routes := []string{s.ssh.dir + "/route.yaml", s.Dir + "/orders.yaml"}
	if first {
		p.setsSecret("orders-reader", s.postgres.password)
		p.setsSecret("orders-owner", s.postgres.password)
		p.takesOver(routes[0])
		p.takesOver(routes[1])
	} else {
		p.reaches(routes[0])
		p.reaches(routes[1])
	}

	s.ssh.does(s.ssh.guide("Set up the server", 0)) // the region has its own SSH CA
	s.ssh.prints("ssh "+deploy+" 'echo "+name+"'", name)
	s.ssh.does("head -c 2M /dev/urandom >up; scp up " + deploy + ":file; scp " + deploy + ":file down; cmp up down")
	s.postgres.ana.prints(`psql -XAt -U reader -c "select '`+name+`'"`, name)

	p.hasRecorded("build", "event", "echo "+name)
	p.hasRecorded("orders", "event", "select '"+name+"'")
}
