package deploy_test

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httputil"
	"net/netip"
	"net/url"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/testkit/hosts"
)

// machineWithin is the timeout for simulated machines. It is long, because they all share this machine's
// processors.
const machineWithin = 10 * time.Minute

// cloud stands in for AWS. Moto answers Terraform, and the machines' calls to KMS and Secrets Manager.
// Machines are containers, and disks are files. This file implements the rest: instance metadata, IAM, DNS
// and autoscaling. No traffic leaves the test's own network.
type cloud struct {
	harness.CommandLine // the administrator's CLI, in Terraform's working directory
	t                   *testing.T
	network             *hosts.Network
	office              *hosts.Host // hosts the administrator, the AWS API and the application
	authority           *ca.Authority
	image               string // directory with the machines' root file system
	names               string // file that every host mounts as /etc/hosts
	disks               string // directory for the disk files

	mu        sync.Mutex
	state     []awsResource
	instances []*instance
}

// awsResource holds the fields of Terraform's state that determine how machines run.
type awsResource struct {
	Type, ID, ARN, Name, Region, Role, Policy string
	UniqueID                                  string `json:"unique_id"`
	UserData                                  string `json:"user_data"`
	PrivateIP                                 string `json:"private_ip"`
	InstanceID                                string `json:"instance_id"`
	VolumeID                                  string `json:"volume_id"`
	Records                                   []string
	Tags                                      map[string]string
	Hooks                                     []struct{ Name string } `json:"initial_lifecycle_hook"`
}

// instance is a simulated EC2 instance.
type instance struct {
	debian
	id, region, role, userData string
	host                       *hosts.Host
	stop                       func() // shuts the machine down
	checked                    bool   // whether awaitMachines has already checked it

	// Guarded by the cloud's mutex.
	stopped, inService, target, terminated bool
}

const (
	metadataAddress = "169.254.169.254"
	machines        = 9 // maximum number of machines that a test can start
)

var awsNames = []string{"downloads.example.com", "kms.eu-west-1.amazonaws.com", "kms.us-east-1.amazonaws.com",
	"secretsmanager.eu-west-1.amazonaws.com", "secretsmanager.us-east-1.amazonaws.com",
	"autoscaling.eu-west-1.amazonaws.com", "autoscaling.us-east-1.amazonaws.com"}

func newCloud(t *testing.T) *cloud {
	t.Helper()
	c := &cloud{CommandLine: harness.NewCommandLine(t, t.TempDir(), t.TempDir()), t: t, image: t.TempDir(), disks: t.TempDir(),
		names: filepath.Join(t.TempDir(), "hosts")}
	var err error
	c.authority, err = ca.Open(t.TempDir(), "example.com", "amazonaws.com")
	c.must(err)
	c.connectHosts()

	c.must(harness.Exec("tar", "-C", c.image, "-xf", os.Getenv("IAPMESH_DEBIAN_CLOUD")))
	for name, text := range map[string]string{
		"etc/apt/sources.list":              "",
		"etc/ssl/certs/ca-certificates.crt": string(c.authority.CertPEM()),
		// In a container, cloud-init cannot see in which cloud it is, and has no network or disk to set up.
		"etc/cloud/cloud.cfg.d/99-test.cfg": "datasource_list: [Ec2]\ndatasource: {Ec2: {strict_id: false}}\n" +
			"network: {config: disabled}\nmanage_etc_hosts: false\nlocale: false\napt: {preserve_sources_list: true}\n",
	} {
		c.must(os.WriteFile(filepath.Join(c.image, name), []byte(text), 0o644))
	}
	c.writeNames()

	release, tools, bin := os.Getenv("IAPMESH_RELEASE"), os.Getenv("IAPMESH_AWS"), t.TempDir()
	deb := c.only(release + "/*_amd64.deb")
	content, err := os.ReadFile(deb)
	c.must(errors.Join(err, os.CopyFS(filepath.Join(c.Dir, "modules"), os.DirFS("../deploy/terraform/modules")),
		harness.Exec("cp", "testdata/aws.tf", c.Dir), os.Symlink(harness.Binary(t), filepath.Join(bin, "iapmesh"))))

	// Use dev_overrides, because with a mirror each command would first checksum more than a gigabyte.
	harness.WriteFile(t, filepath.Join(bin, "terraformrc"), fmt.Sprintf(
		"provider_installation {\n dev_overrides {\n \"hashicorp/aws\" = %q\n \"iapmesh/iapmesh\" = %q\n }\n}\n",
		c.only(tools+"/plugins/*/hashicorp/aws/*/linux_amd64"), c.only(release+"/terraform/*/iapmesh/iapmesh/*/linux_amd64")))

	const nonInteractive = "-auto-approve -input=false -no-color -parallelism=50"
	home := t.TempDir()
	c.Env = []string{"PATH=" + bin + ":" + os.Getenv("PATH"), "HOME=" + home, "XDG_CONFIG_HOME=" + home,
		"DBUS_SESSION_BUS_ADDRESS=none:", "AWS_ENDPOINT_URL=http://127.0.0.1:5000", "AWS_DEFAULT_REGION=eu-west-1",
		"AWS_ACCESS_KEY_ID=administrator", "AWS_SECRET_ACCESS_KEY=none", "AWS_CA_BUNDLE=" + c.authority.CertFile(),
		"CHECKPOINT_DISABLE=1", "TF_CLI_CONFIG_FILE=" + filepath.Join(bin, "terraformrc"), "TF_CLI_ARGS_apply=" + nonInteractive,
		"TF_CLI_ARGS_destroy=" + nonInteractive, "TF_CLI_ARGS_plan=-no-color", fmt.Sprintf("TF_VAR_package_sha256=%x", sha256.Sum256(content))}
	c.Start = func(cmd *exec.Cmd) error { // Run commands with the cloud's /etc/hosts.
		cmd.Args = append([]string{"unshare", "--mount", "sh", "-ec", `mount --bind "$0" /etc/hosts; exec "$@"`, c.names,
			cmd.Path}, cmd.Args[1:]...)
		cmd.Path = "/usr/bin/unshare"
		return c.office.Start(cmd)
	}

	moto := exec.Command(tools+"/bin/moto_server", "--host", "127.0.0.1", "--port", "5000")
	c.must(c.office.Start(moto))
	t.Cleanup(func() { _ = moto.Process.Kill(); _ = moto.Wait() })
	c.does("curl -s --retry 600 --retry-delay 1 --retry-connrefused -o /dev/null http://127.0.0.1:5000/moto-api/")

	toMoto := httputil.NewSingleHostReverseProxy(&url.URL{Scheme: "http", Host: "127.0.0.1:5000"})
	toMoto.Transport = &http.Transport{DialContext: c.office.Dial}
	c.serve(c.network.Host("metadata"), 80, http.HandlerFunc(c.serveMetadata))
	c.serve(c.office, 443, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Host == "downloads.example.com" {
			http.ServeFile(w, r, deb)
		} else {
			c.serveAPI(w, r, toMoto)
		}
	}), awsNames...)
	return c
}

func (c *cloud) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// only returns the single file that matches a glob pattern.
func (c *cloud) only(pattern string) string {
	c.t.Helper()
	found, err := filepath.Glob(pattern)
	if err != nil || len(found) != 1 {
		c.t.Fatalf("files matching %s = %q (error %v), want exactly one", pattern, found, err)
	}
	return found[0]
}

// connectHosts creates the network. Each load balancer's host is named after its region, and lies in a
// subnet from testdata/aws.tf.
func (c *cloud) connectHosts() {
	c.t.Helper()
	var places []hosts.Place
	for name, address := range map[string]string{"office": officeAddress, "metadata": metadataAddress,
		"eu-west-1": "10.1.9.10", "us-east-1": "10.2.9.10"} {
		places = append(places, hosts.Place{Name: name, Address: netip.MustParseAddr(address)})
	}
	for i := range machines {
		places = append(places, hosts.Place{Name: strconv.Itoa(i), Address: netip.AddrFrom4([4]byte{10, 0, 0, byte(i + 1)})})
	}

	var err error
	c.network, err = hosts.New(places...)
	c.must(err)

	ctx, stop := context.WithCancel(context.WithoutCancel(c.t.Context()))
	networkDone := make(chan error)
	go func() { networkDone <- c.network.Run(ctx) }()
	c.t.Cleanup(func() { stop(); <-networkDone })
	c.office = c.network.Host("office")
	c.routeAll(c.network.Host("metadata"))
}

// routeAll lets a host reach addresses outside of its own network.
func (c *cloud) routeAll(host *hosts.Host) {
	c.t.Helper()
	c.must(host.Do(func() error { return harness.Exec("ip", "route", "add", "default", "dev", "wan0") }))
}

// serve serves HTTP on a host's port, or HTTPS if certificate names are given.
func (c *cloud) serve(host *hosts.Host, port int, h http.Handler, names ...string) {
	c.t.Helper()
	l, err := host.Listen(port)
	c.must(err)
	if len(names) > 0 {
		leaf, err := c.authority.Leaf(names...)
		c.must(err)
		l = tls.NewListener(l, &tls.Config{Certificates: []tls.Certificate{leaf}})
	}

	s := &http.Server{Handler: h}
	go func() { _ = s.Serve(l) }()
	c.t.Cleanup(func() { _ = s.Close() })
}

// does runs a script as the administrator and returns its standard output.
func (c *cloud) does(script string) string {
	c.t.Helper()
	var stdout, stderr bytes.Buffer
	cmd := exec.CommandContext(c.t.Context(), "bash", "-eo", "pipefail", "-c", script)
	cmd.Dir, cmd.Env, cmd.Stdout, cmd.Stderr = c.Dir, c.Env, &stdout, &stderr

	err := c.Start(cmd)
	if err == nil {
		err = cmd.Wait()
	}
	if err != nil {
		c.t.Fatalf("%s failed: %v\n%s\n%s", script, err, harness.Tail(stdout.String(), 100), &stderr)
	}
	return strings.TrimSpace(stdout.String())
}

// readState loads the resources that Terraform has created, and updates the DNS names.
func (c *cloud) readState() {
	c.t.Helper()
	var state []awsResource
	c.must(json.Unmarshal([]byte(c.does(`jq '[.resources[] | select(.mode == "managed") |
		.instances[].attributes + {Type: .type} | del(.type)]' terraform.tfstate`)), &state))
	c.mu.Lock()
	c.state = state
	c.mu.Unlock()
	c.writeNames()
}

// find returns the resource of the given type that is identified by name. A resource is identified by the
// first of these that it has: its role, its name, its Name tag, or its instance ID.
func (c *cloud) find(kind, name string) awsResource {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.IndexFunc(c.state, func(r awsResource) bool {
		return r.Type == kind && cmp.Or(r.Role, r.Name, r.Tags["Name"], r.InstanceID) == name
	})
	if i < 0 {
		c.t.Errorf("Terraform's state has no %s named %s", kind, name)
		return awsResource{}
	}
	return c.state[i]
}

func (c *cloud) writeNames() {
	c.t.Helper()
	text := "127.0.0.1 localhost\n" + officeAddress + " " + strings.Join(awsNames, " ") + "\n"
	for _, r := range c.state {
		for _, address := range r.Records {
			text += address + " " + r.Name + "\n"
		}
	}
	if old, _ := os.ReadFile(c.names); string(old) != text {
		c.must(os.WriteFile(c.names, []byte(text), 0o644))
	}
}

// bootControl starts the machine that Terraform has created for a control node, with its disk.
func (c *cloud) bootControl(name string) *instance {
	c.t.Helper()
	r := c.find("aws_instance", "iapmesh-"+name)
	volume := c.find("aws_volume_attachment", r.ID).VolumeID
	file := filepath.Join(c.disks, volume)
	c.must(harness.Exec("truncate", "--size=50G", file))
	out, err := exec.Command("losetup", "--find", "--show", file).Output()
	c.must(err)
	device := strings.TrimSpace(string(out))
	c.t.Cleanup(func() { c.must(harness.Exec("losetup", "--detach", device)) })

	return c.boot(&instance{id: r.ID, region: r.Region, role: "iapmesh-" + r.Region + "-control", userData: r.UserData},
		c.find("aws_network_interface", "iapmesh-"+name).PrivateIP,
		"--bind="+device, "--bind="+device+`:/dev/block/7\:`+strings.TrimPrefix(device, "/dev/loop"), // the name that udev gives the device
		"--bind="+device+":/dev/disk/by-id/nvme-Amazon_Elastic_Block_Store_"+strings.Replace(volume, "-", "", 1))
}

// bootProxy starts a machine as the autoscaling group of a region does.
func (c *cloud) bootProxy(region string) *instance {
	c.t.Helper()
	userData, err := base64.StdEncoding.DecodeString(c.find("aws_launch_template", "iapmesh-"+region).UserData)
	c.must(err)
	n := len(c.instances)
	return c.boot(&instance{id: fmt.Sprintf("i-%017x", n), region: region, role: "iapmesh-" + region + "-proxy",
		userData: string(userData)}, fmt.Sprintf("10.%d.2.%d", c.network.Host(region).Address().As4()[1], n))
}

// inCgroup is a script that gives a container its own cgroup. Otherwise each systemd would see the units of
// all containers.
const inCgroup = `
for tree in /sys/fs/cgroup /sys/fs/cgroup/unified /sys/fs/cgroup/systemd; do
	if [ -e $tree/cgroup.procs ]; then mkdir "$tree/$0"; echo $$ >"$tree/$0/cgroup.procs"; fi
done
exec "$@"`

func (c *cloud) boot(m *instance, address string, flags ...string) *instance {
	c.t.Helper()
	at := netip.MustParseAddr(address)
	if i := slices.IndexFunc(c.instances, func(old *instance) bool { return old.host.Address() == at }); i >= 0 {
		m.host = c.instances[i].host
	} else {
		m.host = c.network.Host(strconv.Itoa(len(c.instances)))
		c.must(m.host.Move(at))
		c.routeAll(m.host)
	}

	c.mu.Lock()
	c.instances = append(c.instances, m)
	c.mu.Unlock()
	m.t = c.t

	cgroup := "iapmesh-test-" + rand.Text() // also the machine's name, which must be unique among parallel tests
	nspawn := exec.Command("sh", append([]string{"-ec", inCgroup, cgroup, "systemd-nspawn", "--directory", c.image,
		"--volatile=overlay", "--machine", cgroup, "--hostname", m.id, "--boot", "--register=no", "--keep-unit",
		"--quiet", "--console=pipe", "--resolv-conf=off", "--link-journal=no",
		"--bind-ro=" + c.names + ":/etc/hosts"}, flags...)...)
	console := &harness.Output{}
	nspawn.Stdout, nspawn.Stderr = console, console
	c.must(m.host.Start(nspawn))

	m.stop = sync.OnceFunc(func() {
		_ = nspawn.Process.Signal(syscall.SIGTERM) // like pressing the power button
		_ = nspawn.Wait()
		_ = harness.Exec("sh", "-c", `find /sys/fs/cgroup/"$0" /sys/fs/cgroup/*/"$0" -depth -type d -delete`, cgroup)
		c.mu.Lock()
		defer c.mu.Unlock()
		m.stopped = true
	})

	c.t.Cleanup(func() {
		if c.t.Failed() {
			logs, _ := exec.Command("nsenter", "-t", m.init, "-a", "sh", "-c",
				"tail -n 20 /var/log/cloud-init-output.log; journalctl -n 30 -u iapmesh").Output()
			c.t.Logf("logs of machine %s (role %s):\n%s%s", m.id, m.role, console, logs)
		}
		if pid, err := strconv.Atoi(m.init); err == nil && slices.Contains(c.running(), m) {
			_ = syscall.Kill(pid, syscall.SIGKILL) // kill it: the test no longer needs a graceful shutdown
		}
		m.stop()
	})

	harness.Eventually(c.t, machineWithin, m.id+" boots", func() error {
		pid, err := exec.Command("pgrep", "-x", "-P", strconv.Itoa(nspawn.Process.Pid), "systemd").Output()
		m.init = strings.TrimSpace(string(pid))
		return err
	})
	return m
}

func (c *cloud) running() []*instance {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(c.instances), func(m *instance) bool { return m.stopped })
}

// awaitMachines waits until cloud-init has finished on the new machines, and checks that they keep no
// provisioning key. It adds a proxy to the load balancer once the proxy has reported to its Auto Scaling
// group that it is ready, and passes the health check.
func (c *cloud) awaitMachines() {
	c.t.Helper()
	for _, m := range c.running() {
		if m.checked {
			continue
		}
		m.checked = true

		var result struct{ V1 struct{ Errors []string } }
		harness.Eventually(c.t, machineWithin, "cloud-init has ended on "+m.id, func() error {
			text, err := os.ReadFile("/proc/" + m.init + "/root/var/lib/cloud/data/result.json")
			return errors.Join(err, json.Unmarshal(text, &result))
		})
		if len(result.V1.Errors) > 0 {
			c.t.Fatalf("cloud-init on %s reported errors: %q", m.id, result.V1.Errors)
		}
		if out := m.runShell("cloud-init schema --system 2>&1 || true"); !strings.Contains(out, "Valid cloud-config") {
			c.t.Errorf("the user data of %s is not a valid cloud-config: %s", m.id, out)
		}

		m.runShell("if grep -rl 'iapk_[0-9A-Za-z]' /etc /root /tmp /var/log /var/lib/cloud /var/lib/iapmesh; then exit 1; fi")
		if !strings.HasSuffix(m.role, "-proxy") {
			m.runShell("mountpoint /var/lib/iapmesh; [ ! -e /var/lib/iapmesh/new ]")
			continue
		}

		c.mu.Lock()
		inService := m.inService
		c.mu.Unlock()
		if !inService {
			c.t.Fatalf("%s has not completed its lifecycle action, want it to report to its Auto Scaling group that it is ready",
				m.id)
		}
		harness.Eventually(c.t, time.Minute, m.id+" passes the health check", func() error { return c.checkHealth(m) })
		c.balancerUses(m, true)
	}
}

// terminate removes a proxy as its Auto Scaling group would.
func (c *cloud) terminate(m *instance) {
	c.mu.Lock()
	m.target, m.terminated = false, true
	c.mu.Unlock()
	m.stop()
}

// caller returns the machine that sent a request, or nil for the administrator.
func (c *cloud) caller(r *http.Request) *instance {
	from, _, _ := net.SplitHostPort(r.RemoteAddr)
	for _, m := range c.running() {
		if m.host.Address().String() == from {
			return m
		}
	}
	return nil
}

// serveMetadata is the instance metadata service. It requires a token only for /latest, which cloud-init
// does not use: cloud-init requests a token only on AWS hardware.
func (c *cloud) serveMetadata(w http.ResponseWriter, r *http.Request) {
	m := c.caller(r)
	version, name, _ := strings.Cut(strings.Trim(r.URL.Path, "/"), "/")
	if m != nil && r.Method == http.MethodPut && name == "api/token" {
		w.Header().Set("X-Aws-Ec2-Metadata-Token-Ttl-Seconds", r.Header.Get("X-Aws-Ec2-Metadata-Token-Ttl-Seconds"))
		_, _ = io.WriteString(w, "token-of-"+m.id)
		return
	}

	if m == nil || version == "latest" && r.Header.Get("X-Aws-Ec2-Metadata-Token") != "token-of-"+m.id {
		w.WriteHeader(http.StatusUnauthorized)
		return
	}

	c.mu.Lock()
	lifecycle := map[bool]string{false: "InService", true: "Terminated"}[m.terminated]
	c.mu.Unlock()
	text, ok := map[string]string{
		"user-data": m.userData, "meta-data": "instance-id", "meta-data/instance-id": m.id,
		"meta-data/autoscaling/target-lifecycle-state": lifecycle,
		"meta-data/iam/security-credentials":           m.role,
		"meta-data/iam/security-credentials/" + m.role: fmt.Sprintf(
			`{"Code": "Success", "AccessKeyId": %q, "SecretAccessKey": "not-checked", "Token": "not-checked", "Expiration": %q}`,
			m.id, time.Now().Add(6*time.Hour).UTC().Format(time.RFC3339)),
	}[name]
	if !ok {
		w.WriteHeader(http.StatusNotFound)
	}
	_, _ = io.WriteString(w, text)
}

// serveAPI checks a machine's API call against its role's policy, and passes it to Moto. It handles
// lifecycle actions itself, because Moto does not support them.
func (c *cloud) serveAPI(w http.ResponseWriter, r *http.Request, moto http.Handler) {
	m := c.caller(r)
	if m == nil {
		moto.ServeHTTP(w, r)
		return
	}

	body, _ := io.ReadAll(r.Body)
	r.Body = io.NopCloser(bytes.NewReader(body))
	service, rest, _ := strings.Cut(r.Host, ".")
	region, _, _ := strings.Cut(rest, ".")
	var call struct {
		SecretID, KeyID   string
		EncryptionContext map[string]string
	}
	_ = json.Unmarshal(body, &call) // autoscaling calls are form-encoded, so they fail to parse here
	action, resource := strings.TrimPrefix(path.Ext(r.Header.Get("X-Amz-Target")), "."), call.SecretID+call.KeyID
	form, _ := url.ParseQuery(string(body))
	var group awsResource
	if service == "autoscaling" {
		group = c.find("aws_autoscaling_group", form.Get("AutoScalingGroupName"))
		action, resource = form.Get("Action"), group.ARN
	}

	switch {
	case !strings.Contains(r.Header.Get("Authorization"), "Credential="+m.id+"/"),
		resource != "" && !strings.Contains(resource, ":"+region+":"),
		!c.allows(m, service+":"+action, resource, call.EncryptionContext["node"]):
		c.t.Logf("%s may not call %s:%s for %s", m.role, service, action, resource)
		w.WriteHeader(http.StatusBadRequest)
		_, _ = io.WriteString(w, `{"__type": "AccessDeniedException", "Message": "no policy allows it"}`)
	case service == "autoscaling":
		c.mu.Lock()
		defer c.mu.Unlock()
		m.inService = form.Get("InstanceId") == m.id && form.Get("LifecycleActionResult") == "CONTINUE" &&
			form.Get("LifecycleHookName") == group.Hooks[0].Name
		_, _ = io.WriteString(w, "<CompleteLifecycleActionResponse><CompleteLifecycleActionResult/></CompleteLifecycleActionResponse>")
	default:
		moto.ServeHTTP(w, r)
	}
}

// allows implements the subset of IAM that the module uses. A kms:Decrypt call names no resource.
func (c *cloud) allows(m *instance, action, resource, encryptionContext string) bool {
	var policy struct {
		Statement []struct {
			Action, Resource any // one string or several
			Condition        struct{ StringEquals map[string]string }
		}
	}
	text := strings.ReplaceAll(c.find("aws_iam_role_policy", m.role).Policy, "${aws:userid}",
		c.find("aws_iam_role", m.role).UniqueID+":"+m.id)
	if err := json.Unmarshal([]byte(text), &policy); err != nil {
		c.t.Errorf("parse the policy of %s: %v", m.role, err)
	}

	matches := func(patterns any, value string) bool {
		return slices.ContainsFunc(strings.Fields(strings.Trim(fmt.Sprint(patterns), "[]")), func(p string) bool {
			return regexp.MustCompile("^" + strings.ReplaceAll(regexp.QuoteMeta(p), `\*`, ".*") + "$").MatchString(value)
		})
	}
	for _, s := range policy.Statement {
		if matches(s.Action, action) && (matches(s.Resource, resource) || action == "kms:Decrypt" && resource == "") &&
			s.Condition.StringEquals["kms:EncryptionContext:node"] == encryptionContext {
			return true
		}
	}
	return false
}
