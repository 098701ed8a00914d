package setup_test

import (
	"net"
	"os"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/iapmesh/iapmesh/cmd/iapmesh/internal/setup"
	"github.com/iapmesh/iapmesh/testkit/must"
)

func open(t *testing.T, file, address string) (*setup.Opened, error) {
	t.Helper()
	in := newInterview(&strings.Builder{})
	return in.Open(t.Context(), setup.Opening{File: file, Address: address})
}

func read(t *testing.T, file string) string {
	t.Helper()
	data, err := os.ReadFile(file)
	must.Do(t, err)
	return string(data)
}

func TestOpenEditsOnlyListenAndAdvertiseAddressesInNodeConfig(t *testing.T) {
	t.Parallel()
	const head = "# Größe: mine\nname: ctl-1   # keep\nregion: main\nroles: [ control ]\n\n"
	const advertised = "advertise:\n  mesh: \"ctl.example.com:7000\"\n  gossip: \"ctl.example.com:7946\"\n"
	for name, c := range map[string]struct{ before, after string }{
		"blocks": {
			"listen:\n    # why\n    mesh: 127.0.0.1:7000   # ü\nadvertise:  # mine\n  proxy: a.example.com:443\n\n# end\nlog: {level: warn}\n",
			"listen:\n    # why\n    mesh: \"0.0.0.0:7000\"   # ü\n    gossip: \"0.0.0.0:7946\"\nadvertise:  # mine\n  proxy: a.example.com:443\n" +
				strings.TrimPrefix(advertised, "advertise:\n") + "\n# end\nlog: {level: warn}\n"},
		"one line": {
			"listen: {ops: \"ü.localhost:1\", mesh: '[::1]:7000'} # mine\nadvertise: {}",
			"listen: {gossip: \"0.0.0.0:7946\", ops: \"ü.localhost:1\", mesh: \"0.0.0.0:7000\"} # mine\n" +
				"advertise: {gossip: \"ctl.example.com:7946\", mesh: \"ctl.example.com:7000\"}\n"},
		"a list at the end, and a listener that others reach": {
			"listen:\n  mesh: 10.0.0.1:7000\n  proxy_protocol:\n    - 10.0.0.0/8\n",
			"listen:\n  gossip: \"0.0.0.0:7946\"\n  mesh: 10.0.0.1:7000\n  proxy_protocol:\n    - 10.0.0.0/8\n" + advertised},
	} {
		for _, newline := range []string{"\n", "\r\n"} {
			file := filepath.Join(t.TempDir(), "node.yaml")
			write(t, file, strings.ReplaceAll(head+c.before, "\n", newline))
			for _, changes := range []bool{true, false} {
				opened, err := open(t, file, "ctl.example.com")
				must.Do(t, err)
				if diff := cmp.Diff(strings.ReplaceAll(head+c.after, "\n", newline), read(t, file)); diff != "" ||
					len(opened.Changes) > 0 != changes {
					t.Errorf("%s: reported changes = %v, want some only on the first run; node.yaml (-want +got):\n%s",
						name, opened.Changes, diff)
				}
			}
		}
	}
}

func TestOpenAdvertisesOwnHTTPSListener(t *testing.T) {
	t.Parallel()
	const route = "kind: Route\nname: app\nhosts: [app.example.com]\nupstreams: [{url: 'http://10.0.0.5'}]\n" +
		"identity_providers: [sso]\n"
	for name, c := range map[string]struct{ listen, before, after string }{
		"written by setup":  {"0.0.0.0:443", "app.example.com:443", "ctl.example.com:443"},
		"other port":        {":8443", "app.example.com:8443", "ctl.example.com:8443"},
		"custom host":       {"0.0.0.0:443", "edge.example.com:443", "edge.example.com:443"},
		"forwarded port":    {"0.0.0.0:8443", "app.example.com:443", "app.example.com:443"},
		"loopback listener": {"127.0.0.1:443", "app.example.com:443", "app.example.com:443"},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			dir := t.TempDir()
			file := filepath.Join(dir, "node.yaml")
			write(t, filepath.Join(dir, "mesh.yaml"), route)
			write(t, file, "name: ctl-1\nregion: main\nroles: [control, proxy]\n"+
				"listen: {mesh: '127.0.0.1:7443', proxy: '"+c.listen+"'}\nadvertise: {proxy: \""+c.before+"\"}\n")

			for _, address := range []string{"192.0.2.1", "ctl.example.com"} { // the second call corrects the first
				_, err := open(t, file, address)
				must.Do(t, err)
			}

			if got := read(t, file); !strings.Contains(got, `proxy: "`+c.after+`"`) {
				t.Errorf("node.yaml does not set advertise.proxy to %s:\n%s", c.after, got)
			}
		})
	}
}

func TestOpenPreservesGroupModeAndSymlink(t *testing.T) {
	t.Parallel()
	p := withTempDirs(t, setup.Plan{Name: "ctl-1", Region: "main", Host: "app.example.com", CertFile: setup.ACME,
		ListenProxy: setup.DefaultListenProxy, ListenMesh: "127.0.0.1:7443"})
	link, group := filepath.Join(t.TempDir(), "node.yaml"), os.Getegid()
	if os.Geteuid() == 0 {
		group = 54321
	}
	write(t, p.NodeFile(), p.NodeYAML())
	must.Do(t, os.Chmod(p.NodeFile(), 0o640), os.Chown(p.NodeFile(), -1, group), os.Symlink(p.NodeFile(), link))

	_, err := open(t, link, "192.0.2.1")
	must.Do(t, err)

	info, err := os.Stat(p.NodeFile())
	must.Do(t, err)
	if info.Mode() != 0o640 || int(info.Sys().(*syscall.Stat_t).Gid) != group ||
		!strings.Contains(read(t, p.NodeFile()), `mesh: "192.0.2.1:7443"`) {
		t.Errorf("node.yaml mode = %v, stat = %+v; want mode 0640, the same group, and the new mesh address:\n%s",
			info.Mode(), info.Sys(), read(t, p.NodeFile()))
	}
}

func TestOpenWarnsAboutNonLocalAddress(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "node.yaml")
	write(t, file, "name: ctl-1\nregion: main\nroles: [control]\nlisten: {mesh: \"127.0.0.1:7443\"}\n")
	warns := func(address string) bool {
		opened, err := open(t, file, address)
		must.Do(t, err)
		return strings.Contains(strings.Join(opened.Warnings, "\n"), "not a local address")
	}

	if !warns("203.0.113.213") {
		t.Error("no warning for 203.0.113.213, want \"not a local address\"")
	}

	own, err := net.InterfaceAddrs()
	must.Do(t, err)
	for _, address := range own {
		if n, ok := address.(*net.IPNet); ok && n.IP.IsGlobalUnicast() && warns(n.IP.String()) {
			t.Errorf("got a \"not a local address\" warning for the local address %s, want none", n.IP)
		}
	}
}

func TestOpenWarnsIfProfileAddressBecomesUnreachable(t *testing.T) {
	t.Parallel()
	file := filepath.Join(t.TempDir(), "node.yaml")
	write(t, file, "name: ctl-1\nregion: main\nroles: [control]\nlisten: {mesh: '127.0.0.1:7443'}\n")

	for listen, want := range map[string]bool{"": false, ":7443": false, ":7000": true, "192.0.2.1:7443": true} {
		in := newInterview(&strings.Builder{})
		opened, err := in.Open(t.Context(),
			setup.Opening{File: file, Address: "192.0.2.1", ListenMesh: listen, DryRun: true})
		must.Do(t, err)

		if strings.Contains(strings.Join(opened.Warnings, "\n"), "control_nodes") != want {
			t.Errorf("--listen-mesh %q: warnings = %q, want control_nodes warning = %v", listen, opened.Warnings, want)
		}
	}
}

func TestOpenRejectsBadInputWithoutChangingFile(t *testing.T) {
	t.Parallel()
	const node = "name: ctl-1\nregion: main\n"
	const good = node + "roles: [control]\nlisten: {mesh: \"127.0.0.1:7443\"}\n"
	for _, c := range []struct{ yaml, address, says string }{
		{good, "ctl.example.com:7443", "without a port"},
		{good, "0.0.0.0", "expected this machine's host name"},
		{good, "localhost", "other machines cannot connect"},
		{good, "new.example.com", "needs a DNS record"},
		{node + "dial_out: true\n", "ctl.example.com", "accepts no inbound connections"},
		{good + "nmae: x\n", "ctl.example.com", "nmae"},
		{node + "roles: [control]\nlisten:\n  mesh: >-\n    127.0.0.1:7443\n", "ctl.example.com", `listen.mesh: "0.0.0.0:7443"`},
	} {
		file := filepath.Join(t.TempDir(), "node.yaml")
		write(t, file, c.yaml)

		if _, err := open(t, file, c.address); err == nil || !strings.Contains(err.Error(), c.says) || read(t, file) != c.yaml {
			t.Errorf("Open: want an error containing %q and an unchanged file, got error %v and file:\n%s",
				c.says, err, read(t, file))
		}
	}
}
