package deploy_test

import (
	"bytes"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"

	pebbleca "github.com/letsencrypt/pebble/v2/ca"
	"github.com/letsencrypt/pebble/v2/db"
	"github.com/letsencrypt/pebble/v2/va"
	"github.com/letsencrypt/pebble/v2/wfe"
	"github.com/miekg/dns"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	internetAddress = "198.51.100.1" // hosts DNS, the CA, the identity provider, the cloud's API, and the users
	siteAddress     = "192.168.7.2"  // a machine outside the cloud, which the cloud cannot connect to
)

// natNetwork connects three namespaces to the test's own namespace, which acts as the internet: the
// administrator's office, a site, and the cloud's router. The router gives the machine at 10.0.N.2 the public
// address 192.0.2.N.
const natNetwork = `
mkdir -p /run/netns && mount -t tmpfs none /run/netns
echo 1 >/proc/sys/net/ipv4/ip_forward

attach() { # NAMESPACE NETWORK HOST
	ip netns add $1
	ip link add to-$1 type veth peer eth0 netns $1
	ip address add $2.1/24 dev to-$1 && ip link set to-$1 up
	ip -n $1 address add $2.$3/24 dev eth0 && ip -n $1 link set eth0 up && ip -n $1 link set lo up
	ip -n $1 route add default via $2.1
}
attach office 203.0.113 10
attach site 192.168.7 2
attach router 198.51.100 2
ip route add 192.0.2.0/24 via 198.51.100.2
ip -n router route add blackhole 192.0.2.0/24
ip netns exec router sh -c 'echo 1 >/proc/sys/net/ipv4/ip_forward'

for n in 1 2 3 4 5 6 7; do
	ip netns add 192.0.2.$n
	ip -n router link add m$n type veth peer eth0 netns 192.0.2.$n
	ip -n router address add 10.0.$n.1/24 dev m$n && ip -n router link set m$n up
	ip -n 192.0.2.$n address add 10.0.$n.2/24 dev eth0 && ip -n 192.0.2.$n link set eth0 up
	ip -n 192.0.2.$n link set lo up && ip -n 192.0.2.$n route add default via 10.0.$n.1
	ip netns exec router nft "table ip nat {
		chain in { type nat hook prerouting priority dstnat; ip daddr 192.0.2.$n dnat to 10.0.$n.2; }
		chain out { type nat hook postrouting priority srcnat; ip saddr 10.0.$n.2 snat to 192.0.2.$n; }
	}"
done`

// natImage turns the Debian image into a cloud's image. A machine generates its host keys at its first boot,
// starts sshd late, and runs its startup script once.
const natImage = `
tar -xf "$IAPMESH_DEBIAN_CLOUD"
rm -f etc/ssh/ssh_host_* etc/resolv.conf
touch etc/cloud/cloud-init.disabled
: >etc/apt/sources.list
: >etc/machine-id
cp /etc/resolv.conf etc/resolv.conf
install -m 644 "$SSL_CERT_FILE" etc/ssl/certs/ca-certificates.crt
chmod 755 . && chmod 644 etc/resolv.conf

chroot . /usr/sbin/useradd --create-home admin
printf 'admin ALL=(ALL) NOPASSWD: ALL\nDefaults !fqdn\n' >etc/sudoers.d/admin
echo 'AuthorizedKeysFile /etc/ssh/authorized_keys' >etc/ssh/sshd_config.d/test.conf

cat >etc/systemd/system/first-boot.service <<END
[Unit]
Before=ssh.service
ConditionPathExists=/startup-script
[Service]
Type=oneshot
ExecStart=sh -ec 'sleep 5; ssh-keygen -A; /startup-script; rm /startup-script'
END
ln -s ../first-boot.service etc/systemd/system/multi-user.target.wants/`

// cloudAPIClient is the command that testdata/example-cloud.tf calls.
const cloudAPIClient = `#!/bin/sh
exec curl -sS --fail-with-body -X "$1" --data-binary "${BODY:-}" "http://` + internetAddress + `/$2"
`

// natCloud is a cloud whose machines are systemd containers behind 1:1 NAT and a firewall. It also provides
// DNS, an ACME CA that validates challenges, and an identity provider. It needs the network and mount
// namespaces of harness.InOwnNetworkAndMounts, from which no packet can leave.
type natCloud struct {
	*cloud       // runs commands in the office
	provider     *idp.Provider
	clientSecret string
	browser      dev.Config
	requests     harness.Output // the bodies of all API requests, which include the user data

	lock     sync.Mutex
	machines map[string]*natMachine // by public address
	record   wildcardRecord
}

type wildcardRecord struct {
	Domain    string   `json:"domain"`
	Addresses []string `json:"addresses"`
}

type firewallRule struct {
	Protocol string   `json:"protocol"`
	Port     int      `json:"port"`
	CIDRs    []string `json:"cidrs"`
}

type machineSpec struct {
	Name          string `json:"name"`
	SSHPublicKey  string `json:"ssh_public_key"`
	StartupScript string `json:"startup_script"`
}

func newNATCloud(t *testing.T) *natCloud {
	t.Helper()
	c := &natCloud{machines: map[string]*natMachine{}, clientSecret: rand.Text(), cloud: &cloud{
		CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir()),
		t:           t,
		authority:   must.Get(ca.Open(t.TempDir(), "example.com")),
		image:       t.TempDir(),
		disks:       t.TempDir(),
	}}

	bin := t.TempDir()
	resolver := filepath.Join(bin, "resolv.conf")
	roots := filepath.Join(bin, "roots.pem")
	harness.WriteFile(t, resolver, "nameserver "+internetAddress+"\n")
	must.Do(t, syscall.Mount(resolver, "/etc/resolv.conf", "", syscall.MS_BIND, ""),
		syscall.Mount("none", c.disks, "tmpfs", 0, ""),
		os.Symlink(harness.Binary(t), filepath.Join(bin, "iapmesh")),
		os.WriteFile(filepath.Join(bin, "cloud-api"), []byte(cloudAPIClient), 0o755))
	t.Cleanup(func() {
		for _, m := range c.machines {
			must.Do(t, m.destroy())
		}
		must.Do(t, syscall.Unmount(c.disks, syscall.MNT_DETACH))
	})
	c.Env = append(harness.WithProxy(c.Env, ""), "http_proxy=", "PATH="+bin+":"+os.Getenv("PATH"),
		"SSL_CERT_FILE="+roots, "CURL_CA_BUNDLE="+roots)

	c.does(natNetwork)
	must.Do(t, c.setFirewall(nil))
	harness.WriteFile(t, roots, c.serveInternet())
	c.does("cd " + c.image + natImage)

	c.office = must.Get(hosts.Open("/run/netns/office"))
	c.Start = c.office.Start
	return c
}

// serveInternet starts all servers, and returns the root certificates that clients must trust.
func (c *natCloud) serveInternet() string {
	internet := must.Get(hosts.Open("/proc/self/ns/net"))
	for _, server := range []*dns.Server{
		{PacketConn: must.Get(net.ListenPacket("udp", internetAddress+":53"))},
		{Listener: must.Get(net.Listen("tcp", internetAddress+":53"))},
	} {
		server.Handler = dns.HandlerFunc(c.resolve)
		go func() { _ = server.ActivateAndServe() }()
		c.t.Cleanup(func() { _ = server.Shutdown() })
	}

	// The parent process may have set PEBBLE_VA_ALWAYS_VALID for another test.
	must.Do(c.t, os.Unsetenv("PEBBLE_VA_ALWAYS_VALID"), os.Setenv("PEBBLE_VA_NOSLEEP", "1"),
		os.Setenv("PEBBLE_WFE_NONCEREJECT", "0"))
	quiet := log.New(io.Discard, "", 0)
	store := db.NewMemoryStore()
	profiles := map[string]pebbleca.Profile{"default": {ValidityPeriod: 90 * 86400}}
	issuer := pebbleca.New(quiet, store, "", "ecdsa", 0, 1, profiles)
	validator := va.New(quiet, 80, 443, false, internetAddress+":53", store)
	acme := wfe.New(quiet, store, validator, issuer, nil, false, false, 1, 1)

	log.SetOutput(io.Discard) // the provider's library logs each of doctor's probes
	c.provider = must.Get(idp.New(idp.Config{
		Issuer:       "https://sso.example.com",
		ClientID:     "iapmesh",
		ClientSecret: c.clientSecret,
		RedirectURIs: []string{"https://auth.apps.example.com/.iapmesh/callback"},
		Logger:       slog.New(slog.DiscardHandler),
	}))

	web := http.NewServeMux()
	web.Handle("acme.example.com/", acme.Handler())
	web.Handle("sso.example.com/", c.provider.Handler())
	c.serve(internet, 443, web, "acme.example.com", "sso.example.com")
	c.serve(internet, 80, c.api())

	c.browser = dev.Config{CA: c.authority.Pool().Clone(), Timeout: harness.RequestWithin}
	c.browser.CA.AddCert(issuer.GetRootCert(0).Cert)
	return string(c.authority.CertPEM()) + string(issuer.GetRootCert(0).PEM())
}

func (c *natCloud) dnsRecord() wildcardRecord {
	c.lock.Lock()
	defer c.lock.Unlock()
	return c.record
}

func (c *natCloud) resolve(w dns.ResponseWriter, query *dns.Msg) {
	reply := new(dns.Msg).SetReply(query)
	reply.Authoritative = true
	reply.RecursionAvailable = true
	question := query.Question[0]

	var addresses []string
	switch record := c.dnsRecord(); {
	case question.Name == "acme.example.com." || question.Name == "sso.example.com.":
		addresses = []string{internetAddress}
	case strings.HasSuffix(question.Name, "."+record.Domain+"."):
		addresses = record.Addresses
	default:
		reply.Rcode = dns.RcodeNameError
	}

	if question.Qtype == dns.TypeA {
		header := dns.RR_Header{Name: question.Name, Rrtype: dns.TypeA, Class: dns.ClassINET, Ttl: 60}
		for _, address := range addresses {
			reply.Answer = append(reply.Answer, &dns.A{Hdr: header, A: net.ParseIP(address)})
		}
	}
	_ = w.WriteMsg(reply)
}

// api serves the calls of testdata/example-cloud.tf.
func (c *natCloud) api() http.Handler {
	mux := http.NewServeMux()
	handle := func(pattern string, call func(address string, body []byte) error) {
		mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
			body, _ := io.ReadAll(io.TeeReader(r.Body, &c.requests))
			if err := call(r.PathValue("address"), body); err != nil {
				http.Error(w, err.Error(), http.StatusBadRequest)
			}
		})
	}

	handle("PUT /firewall", func(_ string, body []byte) error {
		var rules map[string]firewallRule
		return errors.Join(json.Unmarshal(body, &rules), c.setFirewall(rules))
	})
	handle("PUT /dns", func(_ string, body []byte) error {
		c.lock.Lock()
		defer c.lock.Unlock()
		c.record = wildcardRecord{}
		return json.Unmarshal(body, &c.record)
	})
	handle("PUT /machines/{address}", func(address string, body []byte) error {
		var spec machineSpec
		return errors.Join(json.Unmarshal(body, &spec), c.createMachine(address, spec))
	})
	handle("POST /machines/{address}/restart", func(address string, _ []byte) error {
		m := c.machineAt(address)
		if m == nil {
			return fmt.Errorf("no machine at %s", address)
		}
		m.stop(syscall.SIGTERM)
		return m.start()
	})
	handle("DELETE /machines/{address}", func(address string, _ []byte) error {
		c.lock.Lock()
		m := c.machines[address]
		delete(c.machines, address)
		c.lock.Unlock()

		if m == nil {
			return nil
		}
		return m.destroy()
	})
	return mux
}

// setFirewall drops all new connections to the machines, except those that a rule allows.
func (c *natCloud) setFirewall(rules map[string]firewallRule) error {
	var accepted strings.Builder
	for _, rule := range rules {
		for _, cidr := range rule.CIDRs {
			source, err := netip.ParsePrefix(cidr)
			if err != nil {
				return err
			}

			// The filter runs before the source NAT, so it sees the private addresses of machines.
			if source.IsSingleIP() && strings.HasPrefix(cidr, "192.0.2.") {
				cidr = fmt.Sprintf("10.0.%d.2", source.Addr().As4()[3])
			}
			fmt.Fprintf(&accepted, "ct status dnat ip saddr %s %s dport %d accept\n",
				cidr, rule.Protocol, rule.Port)
		}
	}

	return harness.Exec("nsenter", "--net=/run/netns/router", "nft", `table ip firewall
		flush table ip firewall
		table ip firewall { chain forward {
			type filter hook forward priority filter; policy drop
			ct state established,related accept
			ip daddr `+internetAddress+` accept
			`+accepted.String()+`}; }`)
}

func (c *natCloud) machineAt(address string) *natMachine {
	c.lock.Lock()
	defer c.lock.Unlock()
	return c.machines[address]
}

// createMachine creates a stopped machine with a new disk.
func (c *natCloud) createMachine(address string, spec machineSpec) error {
	m := &natMachine{t: c.t, name: spec.Name, namespace: address, disk: filepath.Join(c.disks, rand.Text())}
	if address == siteAddress {
		m.namespace = "site"
	}

	c.lock.Lock()
	defer c.lock.Unlock()
	if c.machines[address] != nil {
		return fmt.Errorf("address %s is in use", address)
	}
	c.machines[address] = m

	return harness.Exec("sh", "-ec", `umask 022; mkdir "$0"; cd "$0"; mkdir upper work root
		mount -t overlay overlay -o "lowerdir=$1,upperdir=$0/upper,workdir=$0/work" root
		echo "$2" >root/etc/hostname
		echo "$3" >root/etc/ssh/authorized_keys
		printf %s "$4" >root/startup-script; chmod +x root/startup-script`,
		m.disk, c.image, spec.Name, spec.SSHPublicKey, spec.StartupScript)
}

// natMachine is a container whose disk survives a restart.
type natMachine struct {
	t                     *testing.T
	name, namespace, disk string

	lock   sync.Mutex
	nspawn *exec.Cmd // nil while the machine is off
	cgroup string
}

func (m *natMachine) start() error {
	m.lock.Lock()
	defer m.lock.Unlock()

	m.cgroup = "iapmesh-test-" + rand.Text()
	m.nspawn = exec.Command("sh", "-ec", inCgroup, m.cgroup, "nsenter", "--net=/run/netns/"+m.namespace,
		"systemd-nspawn", "--directory", m.disk+"/root", "--machine", m.cgroup, "--boot", "--register=no",
		"--keep-unit", "--quiet", "--console=pipe", "--resolv-conf=off", "--link-journal=no")
	m.nspawn.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
	return m.nspawn.Start()
}

// initPID returns the process ID of the machine's systemd, or "" if it does not run. The caller must hold the
// lock.
func (m *natMachine) initPID() string {
	if m.nspawn == nil {
		return ""
	}
	pid, _ := exec.Command("pgrep", "-x", "-P", fmt.Sprint(m.nspawn.Process.Pid), "systemd").Output()
	return string(bytes.TrimSpace(pid))
}

// stop shuts the machine down for SIGTERM, and cuts its power for SIGKILL.
func (m *natMachine) stop(signal syscall.Signal) {
	m.lock.Lock()
	defer m.lock.Unlock()
	if m.nspawn == nil {
		return
	}

	if pid := m.initPID(); pid != "" && signal == syscall.SIGKILL {
		_ = harness.Exec("kill", "-KILL", pid)
	} else {
		_ = m.nspawn.Process.Signal(syscall.SIGTERM)
	}
	_ = m.nspawn.Wait()
	m.nspawn = nil

	const removeCgroup = `find /sys/fs/cgroup/"$0" /sys/fs/cgroup/*/"$0" -depth -type d -delete`
	_ = harness.Exec("sh", "-c", removeCgroup, m.cgroup) // only some of these directories exist
}

func (m *natMachine) destroy() error {
	if m.t.Failed() {
		logs, _ := m.try("journalctl -n 25 -u iapmesh -u first-boot -u iapmesh-demo")
		m.t.Logf("logs of the machine %s:\n%s", m.name, logs)
	}

	m.stop(syscall.SIGKILL)
	return errors.Join(syscall.Unmount(m.disk+"/root", syscall.MNT_DETACH), os.RemoveAll(m.disk))
}

// try runs a script as root on the machine.
func (m *natMachine) try(script string) (string, error) {
	m.lock.Lock()
	pid := m.initPID()
	m.lock.Unlock()

	out, err := exec.Command("nsenter", "-t", pid, "-a", "sh", "-ec", script).CombinedOutput()
	return string(bytes.TrimSpace(out)), err
}

func (m *natMachine) run(script string) string {
	m.t.Helper()
	out, err := m.try(script)
	if err != nil {
		m.t.Fatalf("script on the machine %s failed: %s: %v\n%s", m.name, script, err, out)
	}
	return out
}
