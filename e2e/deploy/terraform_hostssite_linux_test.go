package deploy_test

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestReleaseEditsPrivateSiteUnderLoad edits a private site that was created with the last release's module
// and package, while users send requests to the site's application.
func TestReleaseEditsPrivateSiteUnderLoad(t *testing.T) {
	t.Parallel()
	d := newEditableDataCentre(t)
	d.does(`mv modules next; cp -r "$IAPMESH_PREVIOUS/../deploy/terraform/modules" modules
		sed -i 's/stop_delay = "0s"/stop_delay = "3s"/' hosts.tf
		cp "$IAPMESH_RELEASE"/*_amd64.deb "$IMAGE/next.deb"`)
	next := d.variables.Package
	d.variables.Package = map[string]string{"file": d.only(os.Getenv("IAPMESH_PREVIOUS") + "/*_amd64.deb")}
	previous := d.variables.Package

	editSite := func(edit func(*hostEntry)) {
		d.change("plant-1", edit)
		d.change("plant-2", edit)
	}

	hosts, names := d.variables.Hosts, []string{"eu-1", "plant-1", "plant-2"}
	hosts["eu-1"] = d.machine("eu-1", "10.1.0.1", "eu-west", "control", "proxy", "aggregator")
	for name, address := range map[string]string{"plant-1": "10.2.0.1", "plant-2": "10.2.0.2"} {
		hosts[name] = d.machine(name, address, "plant", "proxy")
		d.balancerUses(d.byName[name], false)
	}
	editSite(func(h *hostEntry) { h.DialOut, h.PrivateRoutes = true, "app" })
	d.terraform("terraform init && terraform apply -auto-approve")
	first := d.hasNodes(1, names...)

	users := d.users()
	d.does(`sed -i "s/:8080'/&, region: plant/" mesh.yaml && iapmesh apply --wait -f mesh.yaml`)
	harness.Eventually(t, machineWithin, "the site serves its application", func() error {
		return getsOK(users, "https://apps.example.com/")
	})
	stopOrders := sendOrders(t, users)
	defer stopOrders()

	t.Log("with the current module, invalid settings on the last host stop no node, and can be reverted")
	d.terraform("rm -r modules; mv next modules; terraform init")
	d.variables.Package = next
	editSite(func(h *hostEntry) { h.PrivateRoutes = "app,lab-*" })
	d.change("plant-2", func(h *hostEntry) { h.Config = map[string]string{"stop_delay": "soon"} })
	d.refuses("apply", "iapmesh refuses the new node.yaml")
	d.change("plant-2", func(h *hostEntry) { h.Config, h.PrivateRoutes = nil, "_" })
	d.refuses("apply", "leave it empty to select every route")
	editSite(func(h *hostEntry) { h.PrivateRoutes = "ap,lab-*" })
	d.refuses("apply", "do not match these routes")
	d.variables.Package = previous
	editSite(func(h *hostEntry) { h.PrivateRoutes = "app" })
	d.applyUntilStable()
	d.haveNotRestarted(first, d.hasNodes(1, names...))

	t.Log("the site's proxies stop dialing out, and get new routes")
	editSite(func(h *hostEntry) { h.DialOut, h.PrivateRoutes = false, "app,lab-*" })
	stopWatching := d.oneAtATime("plant-1", "plant-2")
	d.applyUntilStable()
	stopWatching()
	d.wantSite(false, "app,lab-*")
	stopOrders()

	t.Log("a stop_delay above 30 seconds works with the last release's package, and during its upgrade")
	d.change("plant-1", func(h *hostEntry) { h.Config = map[string]string{"stop_delay": "31s"} })
	d.applyUntilStable()
	d.byName["plant-1"].runShell(`systemctl restart iapmesh
		curl -fs --retry 60 --retry-delay 1 --retry-all-errors --noproxy 127.0.0.1 127.0.0.1:9464/readyz
		rm /etc/systemd/system/iapmesh.service.d/*; systemctl daemon-reload
		dpkg --force-confold --install /next.deb
		[ "$(journalctl -u iapmesh | grep -c 'shutting down gracefully.*stop_delay=31s')" = 2 ]
		if journalctl -u iapmesh | grep -e SIGKILL -e "result 'timeout'"; then exit 1; fi`)

	t.Log("the proxies dial out again, and a new package replaces one that apt has on hold")
	d.byName["plant-2"].runShell("apt-mark hold iapmesh")
	d.variables.Package = next
	editSite(func(h *hostEntry) { h.DialOut, h.Config = true, nil })
	d.applyUntilStable()
	d.wantSite(true, "app,lab-*")
	d.byName["plant-2"].runShell(`[ "$(apt-mark showhold)" = iapmesh ]
		dpkg-deb --fsys-tarfile /next.deb | tar -xO ./usr/bin/iapmesh | cmp - /usr/bin/iapmesh
		[ -z "$(find /usr/lib /var/lib/iapmesh-terraform /etc/iapmesh -name 'iapmesh-check*' -o -name join.key)" ]`)
	if printed, err := os.ReadFile(filepath.Join(d.Dir, "printed")); err != nil ||
		harness.Contains(string(printed), "Warning: ") == nil {
		t.Errorf("Terraform's output contains a warning, want none for valid edits (read error: %v)", err)
	}

	t.Log("removing a host uninstalls the package even though apt has it on hold")
	delete(hosts, "plant-2")
	d.applyUntilStable()
	d.byName["plant-2"].runShell(requireUninstalled + "\n[ -z \"$(ls /etc/systemd/system/iapmesh.service.d)\" ]")
}

func (d *dataCentre) wantSite(dialOut bool, routes string) {
	d.t.Helper()
	nodes := d.hasNodes(1, "eu-1", "plant-1", "plant-2")
	for _, name := range []string{"plant-1", "plant-2"} {
		if n := nodes[name].Node; !n.Private || n.RouteSelector != routes || n.Addresses.GetDialOut() != dialOut {
			d.t.Errorf("%s is %v, want a private proxy for %q with dial_out %t", name, n, routes, dialOut)
		}
	}
}

// Before a node leaves, the module validates the new node.yaml with the new package's binary, so it must be
// able to extract that binary from both .deb and .rpm packages.
func TestReleaseHostsModuleUnpacksPackages(t *testing.T) {
	t.Parallel()
	harness.NeedsReleaseTools(t, "dpkg-deb", "rpm2archive")

	runsScript(t, "../deploy/terraform/modules/hosts", `. scripts/node.sh; state=`+t.TempDir()+`
		for package in "$IAPMESH_RELEASE"/*_amd64.deb "$IAPMESH_RELEASE"/*.x86_64.rpm; do
			ln -sf "$package" "$state/upload"
			print_uploaded_binary | cmp - "$IAPMESH_RELEASE/iapmesh-linux-amd64"
		done`)
}
