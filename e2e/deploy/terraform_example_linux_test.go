package deploy_test

import (
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/testkit/must"
)

const (
	demoURL = "https://demo.apps.example.com/"
	wikiURL = "https://wiki.apps.example.com/"

	// The public addresses that testdata/example-cloud.tf reserves.
	euAddress, usAddress, apAddress, saAddress = "192.0.2.1", "192.0.2.2", "192.0.2.3", "192.0.2.4"
)

// TestReleaseRunsCloudExample deploys deploy/terraform/examples/cloud with one apply, and then follows the
// example's guide to upgrade, replace, resize and destroy the machines.
func TestReleaseRunsCloudExample(t *testing.T) {
	t.Parallel()
	e := newCloudExample(t)
	if e == nil {
		return
	}
	e.set("package", e.only(os.Getenv("IAPMESH_PREVIOUS")+"/*_amd64.deb"))

	t.Log("deploy the example with a single apply")
	expected := regexp.MustCompile("Incomplete lock file|There is no profile yet")
	for line := range strings.Lines(e.run(e.guide("Deploy", "sh", 0))) {
		if strings.HasPrefix(line, "Warning:") && !expected.MatchString(line) {
			t.Errorf("the first apply printed an unexpected warning: %q", line)
		}
	}
	e.wantDemo("ana", euAddress, usAddress, apAddress)
	e.wantRefused("bob")
	e.wantOpenPorts(80, 443)
	e.wantRedirectToHTTPS()
	e.wantEmptyPlan()
	e.run(e.guide("Verify", "sh", 0))
	first := e.wantNodes("ap-south-1", "eu-west-1", "us-east-1")

	t.Log("upgrade the package, and allow a new user whose email address resembles a known user's")
	e.set("allowed_users", []string{"ana@example.com", "anna@example.com"})
	e.set("package", e.only(os.Getenv("IAPMESH_RELEASE")+"/*_amd64.deb"))
	e.run("terraform apply")
	version := strings.Fields(e.does("iapmesh version"))[1]
	for name, n := range e.wantNodes("ap-south-1", "eu-west-1", "us-east-1") {
		if old := first[name]; n.Node.Id != old.Node.Id || n.Report.Version != version ||
			old.Report.Version == version {
			t.Errorf("%s was %s with %s and is %s with %s, want the same node upgraded to %s",
				name, old.Node.Id, old.Report.Version, n.Node.Id, n.Report.Version, version)
		}
	}
	e.wantDemo("ana", euAddress, usAddress, apAddress)

	t.Log("attach the on-premises site that the guide describes")
	e.attachSite()
	e.wantWiki()

	t.Log("replace a machine and edit a route, using a saved plan")
	const printHostKey = "cat /etc/ssh/ssh_host_ed25519_key.pub"
	oldKey := e.machineAt(euAddress).run(printHostKey)
	e.set("allowed_users", []string{"group:finance"})
	replace := e.guide("Change the deployment", "sh", 0)
	e.run(strings.ReplaceAll(replace, "aws_instance.node", "terraform_data.machine"))
	e.wantDemo("bob", euAddress, usAddress, apAddress)
	e.wantRefused("ana")
	replaced := e.wantNodes("ap-south-1", "eu-west-1", "office-1", "us-east-1")["eu-west-1"]
	if replaced.Node.Id == first["eu-west-1"].Node.Id || e.machineAt(euAddress).run(printHostKey) == oldKey {
		t.Error("eu-west-1 has its old node ID or host key, want a new machine")
	}
	e.wantWiki()

	t.Log("a plan that replaces all machines is refused")
	e.fails(`terraform apply -replace='terraform_data.machine["eu-west-1"]' \
		-replace='terraform_data.machine["us-east-1"]' -replace='terraform_data.machine["ap-south-1"]'`,
		"the mesh could lose its quorum")
	e.wantEmptyPlan()

	t.Log("resizing a machine is refused while another node is down, and succeeds afterwards")
	const printBoot = "cat /proc/sys/kernel/random/boot_id"
	oldBoot := e.machineAt(usAddress).run(printBoot)
	e.set("regions", map[string]string{"eu-west-1": "t3.small", "us-east-1": "large",
		"ap-south-1": "t3.small"})
	e.run("terraform plan -out=resize.tfplan")
	e.whileNodeIsDown(apAddress, func() {
		e.fails("terraform apply", "these control nodes are down: ap-south-1")
		e.fails("terraform apply resize.tfplan", "The machine in us-east-1 keeps its size")
	})
	if e.machineAt(usAddress).run(printBoot) != oldBoot {
		t.Error("us-east-1 has rebooted, want the refused resize to leave it running")
	}
	e.run("terraform apply")
	e.wantDemo("bob", usAddress)
	resized := e.wantNodes("ap-south-1", "eu-west-1", "office-1", "us-east-1")["us-east-1"]
	if resized.Node.Id != first["us-east-1"].Node.Id || e.machineAt(usAddress).run(printBoot) == oldBoot {
		t.Error("us-east-1 has a new node ID or has not rebooted, want the same node after a reboot")
	}
	e.wantHealthy()

	t.Log("the apply keeps waiting while the demo application is down")
	for _, address := range []string{euAddress, usAddress, apAddress} {
		e.machineAt(address).run("systemctl stop iapmesh-demo")
	}
	e.interrupt("terraform apply -replace=terraform_data.ready", "127.0.0.1:8080")
	for _, address := range []string{euAddress, usAddress, apAddress} {
		e.machineAt(address).run("systemctl start iapmesh-demo")
	}

	t.Log("a corrupt package is refused")
	e.write("junk_amd64.deb", "junk")
	e.fails("terraform apply -var package=junk_amd64.deb", "the package is not a deb file")

	t.Log("the apply fails if an existing machine's SSH host key has changed")
	ap := e.machineAt(apAddress)
	ap.run("mkdir /keys; mv /etc/ssh/ssh_host_* /keys; ssh-keygen -A; systemctl restart ssh")
	e.fails("terraform apply -replace=module.mesh.terraform_data.rollout",
		apAddress+" no longer has the host key of its first login")
	ap.run("mv /keys/* /etc/ssh; systemctl restart ssh")

	t.Log("destroying one machine with -target is refused, and keeps the routes and DNS")
	e.fails(`terraform destroy -target='terraform_data.machine["eu-west-1"]'`, "IAPMESH_DESTROY=apps.example.com")
	e.wantDemo("bob", euAddress, usAddress, apAddress)
	e.wantWiki()

	t.Log("destroy the deployment")
	e.destroy()
	e.machineAt(siteAddress).run(requireUninstalled)
}

// TestReleaseRepairsCloudExampleAfterInterruptedApply starts with an interrupted apply, and then follows the rest of the guide.
func TestReleaseRepairsCloudExampleAfterInterruptedApply(t *testing.T) {
	t.Parallel()
	e := newCloudExample(t)
	if e == nil {
		return
	}

	t.Log("interrupt the first apply, and repeat it with the wrong client secret")
	e.interrupt(e.guide("Deploy", "sh", 0), ": joining")
	e.fails("TF_VAR_client_secret=mistyped terraform apply", "increment client_secret_version")

	t.Log("supply the correct client secret, and add a fourth region")
	regions := map[string]string{"eu-west-1": "t3.small", "us-east-1": "t3.small", "ap-south-1": "t3.small",
		"sa-east-1": "t3.small"}
	e.set("regions", regions)
	e.set("client_secret_version", 2)
	e.run("terraform apply")
	e.wantDemo("ana", euAddress, usAddress, apAddress, saAddress)
	e.wantNodes("ap-south-1", "eu-west-1", "sa-east-1", "us-east-1")
	e.wantEmptyPlan()
	e.run(e.guide("Verify", "sh", 0))
	e.wantHealthy()

	t.Log("a quarantined region does not count as working")
	e.Run("quarantine", "node", "sa-east-1", "--reason", "test")
	e.interrupt("terraform apply -replace=terraform_data.ready", "instead of redirecting to sign in")
	e.Run("quarantine", "node", "sa-east-1", "--undo", "--reason", "test")

	t.Log("remove a region")
	delete(regions, "eu-west-1")
	e.set("regions", regions)
	e.run("terraform apply")
	e.wantDemo("ana", usAddress, apAddress, saAddress)
	e.wantNodes("ap-south-1", "sa-east-1", "us-east-1")
	if got := e.dnsRecord().Addresses; len(got) != 3 || slices.Contains(got, euAddress) {
		t.Errorf("DNS has %v, want the three remaining regions", got)
	}

	t.Log("move to a new domain, and back")
	must.Do(t, e.provider.AllowRedirect("https://auth.new.example.com/.iapmesh/callback"))
	e.confirms("terraform apply -var domain=new.example.com")
	_, page, err := e.signIn("ana", "https://demo.new.example.com/", "")
	if !strings.Contains(page, "Hello") {
		t.Errorf("sign in at the new domain: got page %.300q and error %v, want the demo page", page, err)
	}
	e.confirms("terraform apply")

	t.Log("renew the administrator's profile, and then recover from losing it")
	e.rememberProfileKey()
	e.run(e.guide("Keep the profile", "sh", 0))
	must.Do(t, os.Remove(e.Profile))
	e.run(e.guide("Keep the profile", "sh", 1))

	t.Log("recover after the administrator's IP address changes")
	e.does(`ip address del 203.0.113.10/24 dev eth0; ip address add 203.0.113.20/24 dev eth0
		ip route replace default via 203.0.113.1`)
	e.does("! iapmesh status --timeout 2s")
	e.set("admin_cidrs", []string{"203.0.113.20/32"})
	e.run(e.guide("Troubleshooting", "sh", 0))
	e.wantEmptyPlan()

	t.Log("recover after all nodes are stopped")
	for _, address := range []string{usAddress, apAddress, saAddress} {
		e.machineAt(address).run("systemctl stop iapmesh")
	}
	e.run(e.guide("Troubleshooting", "sh", 1))
	e.wantDemo("ana", usAddress, apAddress, saAddress)

	t.Log("CI applies a second Terraform state")
	e.applyFromCI()
	e.wantEmptyPlan()
	e.wantOpenPorts(80, 443)
	e.wantHealthy()

	t.Log("destroy the deployment")
	e.destroy()
}
