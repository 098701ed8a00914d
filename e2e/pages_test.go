package e2e_test

import (
	"cmp"
	"errors"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/chromedp/chromedp"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestWebAppInteropRealApplicationsWorkBehindDocumentedRoutes uses real web applications in a browser, behind the routes that docs/applications.md
// shows. The test's scripts call each page's own code, which then sends its usual requests.
func TestWebAppInteropRealApplicationsWorkBehindDocumentedRoutes(t *testing.T) {
	apps := os.Getenv("IAPMESH_APPS")
	if apps == "" {
		t.Skip("make e2e-apps runs this test")
	}
	path, err := exec.LookPath("chromium-headless-shell")
	if err != nil {
		harness.Lacks(t, "chromium-headless-shell")
	}
	guide, err := os.ReadFile("../docs/applications.md")
	if err != nil {
		t.Fatal(err)
	}

	m := harness.StartMesh(t)
	config, err := os.ReadFile(m.MeshYAML)
	if err != nil {
		t.Fatal(err)
	}
	west := m.In("eu-west")
	b, ana := openBrowser(t, m, path), m.User("ana")

	pages := []*page{
		{name: "code-server", use: usesCodeServer},
		{name: "Jupyter", use: usesJupyter},
		{name: "Node-RED", use: usesNodeRED},
		{name: "Prometheus", path: "/prom", use: func(p *page) { usesPrometheus(p) }},
		{name: "Prometheus with `--web.route-prefix=/`", path: "/prom",
			use: func(p *page) { usesPrometheus(p, "--web.route-prefix=/") }},
		{name: "Prometheus with `--web.route-prefix=/`", path: "/prom", use: usesPrometheusAlone},
		{name: "socket.io", instances: 2, use: usesSocketIO},
		{name: "Vite", use: usesVite},
	}

	for i, p := range pages {
		host := fmt.Sprintf("app-%d.localhost", i)
		p.apps, p.dir, p.url = apps, t.TempDir(), west.URL(host, p.path+"/")
		for range max(1, p.instances) {
			p.upstreams = append(p.upstreams, harness.FreeAddress(t))
		}
		row := regexp.MustCompile(`(?m)^\| ` + regexp.QuoteMeta(p.name) + `[^|]*\|([^|]*)\|`).FindSubmatch(guide)
		if row == nil {
			t.Fatalf("docs/applications.md has no row for %s", p.name)
		}
		config = fmt.Appendf(config, "---\nkind: Route\nname: app-%d\nhosts: [%s]\npath: %s\nidentity_providers: [dev]\n"+
			"allow: [{emails: [%s]}]\nupstreams: [{url: \"http://%s\"}]\n", i, host, cmp.Or(p.path, "/"), ana.Username,
			strings.Join(p.upstreams, `"}, {url: "http://`))
		for _, setting := range regexp.MustCompile("`([^`]+: [^`]+)`").FindAllSubmatch(row[1], -1) {
			config = append(append(config, setting[1]...), '\n')
		}
	}

	if err := os.WriteFile(m.MeshYAML, config, 0o600); err != nil {
		t.Fatal(err)
	}
	m.Run("apply", "-f", m.MeshYAML, "--wait")

	b.visits(west.URL(m.Hosts.Echo, "/"))
	b.does("sign in",
		chromedp.SendKeys(`input[name="username"]`, ana.Username),
		chromedp.SendKeys(`input[name="password"]`, ana.Password),
		chromedp.Click(`button[type="submit"]`),
	)
	b.arrives(west.URL(m.Hosts.Echo, "/"))

	for _, p := range pages {
		t.Run(p.name, func(t *testing.T) {
			t.Parallel()
			here := *b
			here.t = t
			p.browser = here.opensTab()
			p.use(p)
		})
	}
}

// page is a browser tab for one application, which listens on its upstream addresses.
type page struct {
	*browser
	name      string // the application's name in the guide
	path      string // the route's path; / if empty
	instances int    // number of upstream instances; 0 means 1
	use       func(*page)
	url       string
	upstreams []string
	apps, dir string // directories of the installed programs and of this application's files
}

// port returns the port of an upstream address.
func port(upstream string) string {
	_, port, _ := net.SplitHostPort(upstream)
	return port
}

// conda finds a program that make e2e-apps installs from conda-forge.
func (p *page) conda(name, program string) string {
	p.t.Helper()
	path := filepath.Join(p.apps, name, "bin", program)
	if _, err := os.Stat(path); err != nil {
		p.t.Skipf("%s is not installed: %v", name, err)
	}
	return path
}

// opens starts an application, waits until it listens, and opens its page. It returns the application's
// output.
func (p *page) opens(program string, args ...string) *harness.Output {
	p.t.Helper()
	out := harness.StartProcess(p.t, p.mesh, program, args...).Stdout.(*harness.Output)
	harness.ListensOn(p.t, p.upstreams...)
	p.visits(p.url)
	return out
}

func (p *page) writes(name, text string) string {
	p.t.Helper()
	path := filepath.Join(p.dir, name)
	if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
		p.t.Fatal(err)
	}
	return path
}

// evaluatesTo runs an async script in the page and checks that it returns want. The script can call
// until(f), which polls f until it returns a truthy value.
func (p *page) evaluatesTo(want, script string) {
	p.t.Helper()
	if got := p.script(`(async () => {
	const until = async f => { for (;;) { const got = await f(); if (got) return got; await new Promise(r => setTimeout(r, 50)) } }
	` + script + "\n})()"); got != want {
		p.t.Errorf("script result = %q, want %q", got, want)
	}
}

func usesCodeServer(p *page) {
	node, program := p.conda("code-server", "node"), filepath.Join(p.apps, "code-server/share/code-server")
	p.writes("hello.txt", "Hello-from-a-file")
	p.url += "?folder=" + p.dir + `&payload=[["openFile","vscode-remote://host` + p.dir + `/hello.txt"]]`
	out := p.opens(node, program, "--reconnection-grace-time", "1", "--auth", "none", "--bind-addr", p.upstreams[0], "--disable-telemetry",
		"--disable-update-check", "--disable-workspace-trust", "--user-data-dir", filepath.Join(p.dir, "data"), p.dir)

	p.reads("Hello-from-a-file")
	p.visits("about:blank") // the editor runs a process per page, which exits a second after the page is closed
	harness.Eventually(p.t, pageWithin, "the editor's process for the page has exited", func() error {
		if text := out.String(); !strings.Contains(text, "Extension Host Process exited") {
			return errors.New(harness.Tail(text, 5))
		}
		return nil
	})
}

func usesJupyter(p *page) {
	p.opens(p.conda("jupyterlab", "jupyter-lab"), "--allow-root", "--no-browser", "--port="+port(p.upstreams[0]),
		"--ServerApp.allow_remote_access=True", "--IdentityProvider.token=", "--ServerApp.root_dir="+p.dir,
		"--LabApp.expose_app_in_browser=True")
	p.evaluatesTo("42", `const app = await until(() => window.jupyterapp)
	const kernel = await app.serviceManager.kernels.startNew({name: 'python3'})
	return await new Promise(done => {
		kernel.requestExecute({code: '6*7'}).onIOPub = m =>
			m.header.msg_type == 'execute_result' && done(m.content.data['text/plain'])
	})`)
	p.evaluatesTo("found", `const terminal = await window.jupyterapp.serviceManager.terminals.startNew()
	let text = ''
	terminal.messageReceived.connect((_, m) => text += m.content)
	terminal.send({type: 'stdin', content: ['echo 4$((1+1))\r']})
	await until(() => text.includes('42'))
	return 'found'`)
}

func usesNodeRED(p *page) {
	program := filepath.Join(p.apps, "node_modules/node-red/red.js")
	p.opens("node", program, "--userDir", p.dir, "--port", port(p.upstreams[0]), "--define", "uiHost=127.0.0.1")
	p.evaluatesTo("42", `await until(() => window.RED?.comms && RED.nodes.version())
	const said = new Promise(done => RED.comms.subscribe('debug', (_, m) => done(m.msg)))
	const answer = await fetch('flows', {method: 'POST', headers: {
		'Content-Type': 'application/json', 'Node-RED-API-Version': 'v1', 'Node-RED-Deployment-Type': 'full',
	}, body: JSON.stringify([
		{id: 'flow', type: 'tab', label: 'flow'},
		{id: 'in', type: 'inject', z: 'flow', repeat: '1', props: [{p: 'payload'}], payload: '42', payloadType: 'str', wires: [['out']]},
		{id: 'out', type: 'debug', z: 'flow', active: true, tosidebar: true, complete: 'payload', targetType: 'msg', wires: []},
	])})
	return answer.ok ? await said : String(answer.status)`)
}

func (p *page) opensPrometheus(args ...string) {
	p.t.Helper()
	program, err := exec.LookPath("prometheus")
	if err != nil {
		harness.Lacks(p.t, "prometheus")
	}
	p.opens(program, append(args, "--config.file="+p.writes("prometheus.yml", ""), "--storage.tsdb.path="+p.dir,
		"--web.listen-address="+p.upstreams[0])...)
	p.isAt(p.url + "classic/graph") // reached through redirects
}

// usesPrometheusAlone runs a Prometheus that does not know its external path, so its pages cannot load
// their assets and only the API is checked.
func usesPrometheusAlone(p *page) {
	p.opensPrometheus()
	p.evaluatesTo("42", `const answer = await fetch('../api/v1/query?query=vector(6*7)')
	return (await answer.json()).data.result[0].value[1]`)
}

func usesPrometheus(p *page, args ...string) {
	p.opensPrometheus(append(args, "--web.external-url="+p.url)...)
	p.visits(p.location() + "?g0.tab=1&g0.expr=vector(6*7000001)")
	p.reads("42000006")
}

func usesSocketIO(p *page) {
	program := filepath.Join(p.apps, "chat.mjs")
	harness.StartProcess(p.t, p.mesh, "node", program, port(p.upstreams[1]))
	p.opens("node", program, port(p.upstreams[0]))
	p.evaluatesTo("websocket", `const socket = io()
	const upgraded = new Promise(done => socket.io.engine.on('upgrade', t => done(t.name)))
	await socket.emitWithAck('say', 'hello')
	return await upgraded`)
}

func usesVite(p *page) {
	p.writes("index.html", `<!doctype html><body><script type="module" src="/main.js"></script>`)
	p.writes("text.js", `export default 'before'`)
	p.writes("main.js", `import text from './text.js'
const show = text => document.body.textContent = text
show(text)
import.meta.hot.accept('./text.js', changed => show(changed.default))`)

	p.opens("node", filepath.Join(p.apps, "node_modules/vite/bin/vite.js"), p.dir, "--host", "127.0.0.1",
		"--port", port(p.upstreams[0]), "--strictPort")
	p.reads("before")

	p.evaluatesTo("", `window.opened = 'once'; return ''`)
	harness.Eventually(p.t, pageWithin, "the page changes with the file", func() error {
		p.writes("text.js", `export default 'after'`) // rewrite on every attempt, in case the page is not yet listening for updates
		if got := p.script("document.body.textContent"); got != "after" {
			return errors.New(got)
		}
		return nil
	})
	p.evaluatesTo("once", `return window.opened`) // the page was updated without a reload
}
