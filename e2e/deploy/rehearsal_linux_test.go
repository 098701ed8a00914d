package deploy_test

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
	"github.com/iapmesh/iapmesh/e2e/internal/rehearsal"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// TestUpgradeRehearsalOfInstalledMesh builds the mesh of docs/install.md with the previous release, and follows
// CHANGELOG.md and docs/upgrading.md.
func TestUpgradeRehearsalOfInstalledMesh(t *testing.T) {
	t.Parallel()
	old, current := harness.Released(t), harness.Binary(t)
	g := newGuideMesh(t)
	for _, m := range g.machines {
		m.program = old
	}
	g.installsThreeNodes()

	first, last, office := g.machines[0], g.machines[2], g.network.Host(officeAddress)
	r := rehearsal.Start(t, rehearsal.Deployment{
		Dir: first.home, Does: func(script string) string {
			out, err := first.output(script)
			must.Do(t, err)
			return string(out)
		},
		Region:  "main",
		Proxies: func() []string { return []string{"10.1.0.1:443", "10.2.0.1:443", "10.3.0.1:443"} },
		Address: officeAddress, Listen: func() (net.Listener, error) { return office.Listen(0) }, Dial: office.Dial,
	})
	replace := func(m *guideMachine, program string) {
		m.program = program
		m.follows("systemctl restart iapmesh")
		harness.Eventually(t, harness.ReadyWithin, m.name+" is ready", func() error {
			return getsOK(dev.Config{Dial: m.host.Dial, Timeout: harness.RequestWithin}, "http://127.0.0.1:9464/readyz")
		})
		first.awaitsVoters(3)
	}

	t.Log("without the steps, an upgraded node changes only what the check lists")
	replace(last, current)
	r.CheckWithoutSteps(last.address + ":443")
	replace(last, old)

	r.TakeSteps()
	for _, program := range []string{current, old, current} {
		for _, m := range g.machines {
			t.Logf("%s runs %s", m.name, program)
			replace(m, program)
			r.Check()
		}
	}

	if out := first.eventually("iapmesh save snapshot --out after.snapshot; iapmesh check --snapshot after.snapshot 2>&1"); strings.Contains(string(out), "Route/") {
		t.Errorf("after the upgrade, check --snapshot still names a route:\n%s", out)
	}
	first.eventually("iapmesh verify audit", "verified: ")
}

// TestReleaseUpgradeRehearsalOfHostsModule starts with the previous release's module, CLI and package.
func TestReleaseUpgradeRehearsalOfHostsModule(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "terraform", "ssh", "jq", "ip", "systemd-nspawn")
	d := newDataCentre(t)
	d.must(harness.Exec("cp", "testdata/hosts.tf", d.Dir))

	old, env := harness.Released(t), d.Env
	d.does("mv modules new-modules; cp -r " + filepath.Join(old, "../../src/deploy/terraform/modules") + " modules")
	d.Env = append(d.Env[:len(env):len(env)], "PATH="+filepath.Dir(old)+":"+os.Getenv("PATH"))

	previous := map[string]string{"file": d.only(os.Getenv("IAPMESH_PREVIOUS") + "/*_amd64.deb")}
	d.variables = hostsVariables{Guests: map[string]hostEntry{}, LogLevel: "info", Package: previous,
		Hosts: map[string]hostEntry{
			"eu-1": d.machine("eu-1", "10.1.0.1", "eu-west", "control", "proxy", "aggregator"),
			"eu-2": d.machine("eu-2", "10.1.0.2", "eu-west", "control", "proxy"), // for the upstreams in eu-west
			"us-1": d.machine("us-1", "10.2.0.1", "us-east", "control", "proxy"),
		}}
	d.terraform("terraform init && terraform apply -auto-approve")

	r := rehearsal.Start(t, rehearsal.Deployment{
		Dir: d.Dir, Does: d.does, Region: "eu-west",
		Proxies: func() []string { return []string{"10.1.0.1:443", "10.1.0.2:443", "10.2.0.1:443"} },
		Address: officeAddress, Listen: func() (net.Listener, error) { return d.office.Listen(0) }, Dial: d.office.Dial,
	})
	r.TakeSteps()

	t.Log("the new CLI and module, in an apply of their own")
	d.Env = env
	before := d.hasNodes(3, "eu-1", "eu-2", "us-1")
	d.terraform("rm -r modules && mv new-modules modules && terraform init -upgrade")
	r.During(d.dialReadyProxy, d.applyUntilStable)

	for _, upgrade := range []bool{true, false, true} {
		d.variables.Package = previous
		if upgrade {
			d.variables.Package = d.download()
		}
		r.During(d.dialReadyProxy, d.applyUntilStable)

		for name, n := range d.hasNodes(3, "eu-1", "eu-2", "us-1") {
			if was := before[name]; n.Node.Id != was.Node.Id || (n.Report.Version != was.Report.Version) != upgrade {
				t.Errorf("%s is %s with version %s, and was %s with %s; want the same node, upgraded = %t",
					name, n.Node.Id, n.Report.Version, was.Node.Id, was.Report.Version, upgrade)
			}
		}
	}
}

// TestReleaseUpgradeRehearsalOfChart starts with the previous release's chart and image.
func TestReleaseUpgradeRehearsalOfChart(t *testing.T) {
	t.Parallel()
	k := startRolloutCluster(t)
	k.Write("values.yaml", createValues+"service: {type: ClusterIP}\nstopDelaySeconds: 5\n"+
		"resources: {requests: {cpu: 50m}}\n")
	oldImage := k.installsPreviousRelease()

	r := rehearsal.Start(t, rehearsal.Deployment{
		Dir: k.Dir, Does: func(script string) string { return k.Does("export IAPMESH_PROFILE=./admin.json\n" + script) },
		Region: "eu-west",
		Proxies: func() []string {
			return strings.Fields(k.Does(`kubectl get endpointslices -l kubernetes.io/service-name=mesh -o json |
				jq -r '.items[] | (.ports[] | select(.name == "https").port) as $port | .endpoints[].addresses[] + ":\($port)"'`))
		},
		Address: harness.KubeAddress,
		Listen: func() (l net.Listener, err error) {
			err = k.InNetwork(func() (err error) {
				l, err = net.Listen("tcp", harness.KubeAddress+":0")
				return err
			})
			return l, err
		},
		Dial: k.Dial,
	})
	r.TakeSteps()

	balancer := k.DialService("mesh", "443")
	for _, step := range []struct{ script, image string }{
		{chartUpgrade + oldImage, previousImage}, // the chart in an upgrade of its own
		{chartUpgrade, "registry.example.com/iapmesh:1.2.3"},
		{"helm rollback mesh", previousImage},
		{chartUpgrade, "registry.example.com/iapmesh:1.2.3"},
	} {
		r.During(balancer, func() {
			k.step(step.script, step.script+waitForRollout)
			k.awaitVoters()
		})
		if got := k.Does("kubectl get pods mesh-{0,1,2} -o json | jq -r '[.items[].spec.containers[0].image] | unique[]'"); got != step.image {
			t.Errorf("after %q, the pods run %s, want %s", step.script, got, step.image)
		}
	}
}
