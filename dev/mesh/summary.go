package mesh

import (
	"cmp"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/shell"
)

// summary returns an overview of the running mesh and everything to try. Scripts read this text.
func (m *Mesh) summary(
	d *Description, elapsed time.Duration, profileNote string, paint func(code, text string) string,
) string {
	var b strings.Builder
	style := func(code string) func(string) string {
		return func(text string) string { return paint(code, text) }
	}
	bold, dim, link := style("1"), style("2"), style("36")

	fmt.Fprintf(&b, "\n%s in %.1f s: three regions, one sign-in.\n\n", bold("The mesh is ready"), elapsed.Seconds())
	for i, r := range d.Regions {
		fmt.Fprintf(&b, "  %-8s  %s   %s   %s\n", r.Name,
			link(fmt.Sprintf("https://%s:%d/", EchoHost, m.ports.proxy(i))),
			link(fmt.Sprintf("https://%s:%d/", BillingHost, m.ports.proxy(i))), dim(
				fmt.Sprintf("pid %d, api %s, metrics http://%s/metrics", r.PID, r.API, r.Ops)))
	}
	fmt.Fprintf(&b, "  %-8s  %s   %s\n", "portal", link(m.issuer()+"/"), dim("the applications a "+
		"user can access"))
	fmt.Fprintf(&b, "  %-8s  %s   %s\n\n", "console", link(m.consoleURL(0)+"/"), dim("ana is an owner, bob a viewer"))

	for _, u := range d.Provider.Users {
		groups := cmp.Or(strings.Join(u.Groups, ", "), "no group")
		fmt.Fprintf(&b, "  %-20s  password %s  %s\n", u.Username, bold(u.Password), dim(groups))
	}
	fmt.Fprintf(&b, "\n  %s\n", dim("dev.json: "+m.path(descriptFile)+"   mesh.yaml: "+d.MeshYAML))

	fmt.Fprintf(&b, "\n%s\n", bold("Try"))
	firstUser := d.Provider.Users[0]
	if profileNote != "" {
		fmt.Fprintf(&b, "  %s\n", profileNote)
	}

	type step struct{ what, line string }
	var devices step
	if m.kept.Devices {
		devices = step{"require a managed device or MFA, at " + m.strongURL() + "/device and /strong/mfa",
			m.tryDevices()}
	}

	for _, t := range []step{
		{"trust the certificates (or accept them in the browser)", trust(d.CAFile)},
		{"sign in as ana in eu-west, then open us-east: no second sign-in", ""},
		{"access an application with curl, in another terminal", m.curl(d.CAFile)},
		{fmt.Sprintf("add a sample MCP server, and give https://%s:%d/mcp to an AI agent", mcpHost, m.ports.proxy(0)),
			m.command("apply", "-f", m.path(mcpFile))},
		{"add just-in-time access: ana requests billing, and bob approves in the portal",
			m.command("apply", "-f", m.path(requestFile))},
		devices,
		{"show the mesh's status", m.command("status")},
		{"rotate the signing keys in every region", m.command("rotate", "session-keys")},
		{"block " + firstUser.Username + " everywhere, including open connections",
			m.command("revoke", "user", providerName+"/"+firstUser.Subject, "--block", "--wait")},
		{"unblock " + firstUser.Username, m.command("unblock", "user", providerName+"/"+firstUser.Subject)},
		{"query the audit log, and verify that it was not tampered with",
			m.command("query", "audit") + "; " + m.command("verify", "audit")},
		{"add a fourth node, in another terminal", m.fourth()},
		{"kill a region and check the status again", fmt.Sprintf("kill -9 %d", d.Regions[0].PID)},
	} {
		if t.what != "" {
			fmt.Fprintf(&b, "  %s\n", dim("# "+t.what))
		}
		if t.line != "" {
			fmt.Fprintf(&b, "  %s\n", t.line)
		}
	}

	return b.String()
}

// trust returns the commands that make browsers and curl trust the development CA, which is valid only for
// localhost. On Linux, Chromium and Chrome use their own certificate store.
func trust(caFile string) string {
	if runtime.GOOS == "darwin" {
		return "security add-trusted-cert -r trustRoot " + shell.Quote(caFile)
	}
	return `certutil -d "sql:$HOME/.pki/nssdb" -A -t C,, -n iapmesh-dev-ca -i ` + shell.Quote(caFile) +
		"\n  export SSL_CERT_FILE=" + shell.Quote(caFile) + "   # for iapmesh login" +
		"\n  export CURL_CA_BUNDLE=" + shell.Quote(caFile) + "   # for curl"
}

// curl returns the commands that sign in with the CLI and call an application with curl.
func (m *Mesh) curl(caFile string) string {
	host := fmt.Sprintf("%s:%d", EchoHost, m.ports.proxy(0))
	return "export SSL_CERT_FILE=" + shell.Quote(caFile) + "\n  " + m.command("login", host) +
		"\n  curl -H \"Authorization: Bearer $(" + m.command("token", host) + ")\" https://" + host + "/"
}

// fourth returns the complete command that adds a fourth node, in the first region.
func (m *Mesh) fourth() string {
	i := len(regions)
	return m.command("run", "--name", regions[0]+"-2", "--region", regions[0], "--roles", "proxy",
		"--data-dir", m.path("fourth"), "--join", local(m.ports.api(0)), "--join-key-file", m.path(keyFile),
		"--listen-mesh", local(m.ports.api(i)), "--listen-gossip", local(m.ports.gossip(i)),
		"--listen-proxy", local(m.ports.proxy(i)), "--listen-ops", local(m.ports.ops(i)),
		"--tls-cert", m.leafCert, "--tls-key", m.leafKey)
}

// command returns a shell command that runs this binary with args, using a relative path if that is shorter.
func (m *Mesh) command(args ...string) string {
	binary := m.config.Binary
	if wd, err := os.Getwd(); err == nil {
		if rel, err := filepath.Rel(wd, binary); err == nil && len(rel) < len(binary) &&
			!strings.HasPrefix(rel, "..") {
			binary = rel
			if !strings.ContainsRune(rel, filepath.Separator) {
				binary = "./" + rel
			}
		}
	}
	words := []string{shell.Quote(binary)}
	for _, a := range args {
		words = append(words, shell.Quote(a))
	}
	return strings.Join(words, " ")
}
