// Command generate runs a small mesh of a released program, and packs what it stored into a sample. See
// README.md in the folder above.
//
//	go run ./generate [-etcd] FORMAT PROGRAM EAGER-PROGRAM
package main

import (
	"archive/zip"
	"compress/flate"
	"context"
	"crypto/tls"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/dev/idp"
	"github.com/iapmesh/iapmesh/dev/mdm"
)

const (
	app, signIn = "app.sample.test", "auth.sample.test"
	secret      = "the client secret of the sample"
	proxy       = "27443"
)

// The ports of the nodes on 127.0.0.1: mesh, and 100 above it ops.
var ports = map[string]int{"c1": 27001, "c2": 27002, "c3": 27003, "p1": 27004}

type mesh struct {
	format, program  string
	etcd             bool   // whether the state is in etcd instead of Raft
	dir              string // becomes the sample
	running          map[string]*exec.Cmd
	issuer           string // of the identity provider
	laptops, tablets *mdm.CA
	platform         jose.Signer // signs the tokens of CI jobs
	platformKeys     []byte      // the JWKS that verifies these tokens
}

func main() {
	etcd := flag.Bool("etcd", false, "store the state in etcd, and write etcdFORMAT.zip")
	flag.Parse()
	if flag.NArg() != 3 {
		log.Fatal("usage: generate [-etcd] FORMAT PROGRAM EAGER-PROGRAM")
	}

	m := &mesh{format: flag.Arg(0), program: flag.Arg(2), etcd: *etcd, dir: must(os.MkdirTemp("", "sample")),
		running: map[string]*exec.Cmd{}}
	other := must(os.MkdirTemp("", "sample-tls"))
	defer os.RemoveAll(m.dir)
	defer os.RemoveAll(other)
	defer m.stop("p1", "c3", "c2", "c1", "etcd")

	if m.etcd {
		m.startEtcd(other)
	}

	root := must(ca.Open(other, "sample.test", "localhost", "127.0.0.1"))
	cert, key, err := root.WriteLeaf(other, "users", app, signIn, deviceHost, managedApp, consoleHost)
	check(err)
	m.configureNodes(cert, key)
	m.cli("init --config c1.yaml --trust-domain mesh.example.com --bootstrap-key-file bootstrap.key",
		"--profile-out admin.json")
	m.start("c1", "c2", "c3", "p1")
	until("three voters", func() bool { return m.etcd || m.voters() == 3 })
	if m.since08() {
		m.storeCertificate(root, other)
	}
	m.apply(root)
	m.cli("key issue --name edge --grant proxy --max-uses 5 --key-out edge.key")
	m.cli(m.either("nodes", "node"), "quarantine p1 --reason test")
	until("the quarantine", func() bool { return !ready("p1") })
	m.cli(m.either("nodes release p1", "node quarantine p1 --undo --reason test"))
	until("the release", func() bool { return ready("p1") })
	if m.hasFeatures() {
		m.useFeatures(root)
	}
	until("Raft snapshots", func() bool {
		snapshots := must(filepath.Glob(filepath.Join(m.dir, "c?/raft/snapshots/*[0-9]/state.bin")))
		return m.etcd || len(snapshots) >= 3
	})
	m.stop("p1", "c3", "c2", "c1")

	m.program = flag.Arg(1) // what follows is in the logs behind the snapshots
	m.start("c1", "c2", "c3", "p1")
	ana, bob := browser(root, "ana"), browser(root, "bob")
	cookies := map[string]string{"ana": cookie(ana, app), "ana-sign-in": cookie(ana, signIn),
		"bob": cookie(bob, app)}
	if m.since04() {
		cookies["carl-sign-in"] = m.useFeaturesOf04(root)
	}
	if m.since06() {
		m.useFeaturesOf06(root)
		cookies["olga"] = cookie(browser(root, "olga"), app)
	}
	if m.since07() {
		m.useFeaturesOf07()
	}
	var mia *dev.Browser
	if m.since05() {
		m.useFeaturesOf05(root)
		mia = browser(root, "mia")
		cookies["ana-renewal"] = namedCookie(ana, app, renewalCookie)
		cookies["lena"], cookies["lena-renewal"] = signOut(browser(root, "lena"))
	}
	m.cli("revoke user idp/bob --block --reason left --wait")
	m.cli("snapshot save --out mesh.snapshot --seal file://snapshot.key")
	m.cli("audit verify")
	m.stop("c1") // the aggregator: the next record stays in the proxy's spool
	until("a request", func() bool { return status(ana, "/spooled") == http.StatusOK })
	if m.since05() {
		m.stop("c3", "c2") // the next sign-out and sign-in stay in the proxy's outbox
		cookies["mia"], cookies["mia-renewal"] = signOut(mia)
		browser(root, "noah")
	}
	if m.since07() {
		m.blockWithoutQuorum()
	}
	m.stop("p1", "c3", "c2")

	if m.etcd {
		m.dumpEtcd()
	}
	m.write("sample.json", string(must(json.MarshalIndent(struct {
		Time    time.Time         `json:"time"`
		Cookies map[string]string `json:"cookies"`
		Ports   map[string]int    `json:"ports"`
	}{time.Now().UTC(), cookies, ports}, "", "  "))))
	m.pack()
}

func (m *mesh) configureNodes(cert, key string) {
	certificates := fmt.Sprintf("tls: {certificates: [{cert_file: %s, key_file: %s}]}\n", cert, key)
	for name, roles := range map[string]string{"c1": "control, aggregator", "c2": "control", "c3": "control",
		"p1": "proxy"} {
		text := fmt.Sprintf("name: %s\nregion: eu\nroles: [%s]\ndata_dir: %[1]s\nseal: [file://seal.key]\n"+
			"audit: {segment_bytes: 1048576}\ncontrol: {promote_after: 1s}\n"+
			"listen:\n  mesh: 127.0.0.1:%[3]d\n  ops: 127.0.0.1:%d\n", name, roles, ports[name], ports[name]+100)
		if name == "p1" && m.since04() {
			text += "  device: 127.0.0.1:" + devicePort + "\n"
		}
		if name == "p1" {
			text += "  proxy: 127.0.0.1:" + proxy + "\n" + certificates
		}
		if name == "c2" && m.since05() {
			text += "  console: 127.0.0.1:" + consolePort + "\n" + certificates
		}
		if name != "p1" && m.etcd {
			text += "store: {engine: etcd, endpoints: ['" + etcdClients + "']}\n"
		}
		if name != "c1" {
			text += fmt.Sprintf("join: {addresses: ['127.0.0.1:%d'], key: {file: bootstrap.key}}\n", ports["c1"])
		}
		m.write(name+".yaml", text)
	}
}

// apply starts an identity provider and an application, and applies the resources of the format: first
// with one rule less, so that the state also has a resource that is no longer in force.
func (m *mesh) apply(root *ca.Authority) {
	server := httptest.NewUnstartedServer(nil)
	m.issuer = "https://" + server.Listener.Addr().String()
	server.Config.Handler = must(idp.New(idp.Config{
		Issuer: m.issuer, ClientID: "mesh", ClientSecret: secret,
		RedirectURIs: []string{"https://" + signIn + ":" + proxy + "/.iapmesh/callback",
			"https://" + console + "/.iapmesh/callback"},
		Users: []idp.User{
			{Username: "ana@example.com", Subject: "ana", Name: "Ana", Password: "password", Groups: []string{"eng"}},
			{Username: "bob@example.com", Subject: "bob", Name: "Bob", Password: "password", Groups: []string{"eng"}},
			{Username: "lena@example.com", Subject: "lena", Password: "password", Groups: []string{"eng", "leads"}},
			{Username: "mia@example.com", Subject: "mia", Password: "password", Groups: []string{"eng", "leads"}},
			{Username: "carl@example.com", Subject: "carl", Password: "password", Groups: []string{"eng"}},
			{Username: "noah@example.com", Subject: "noah", Password: "password", Groups: []string{"eng"}},
			{Username: "olga@example.com", Subject: "olga", Password: "password", Groups: manyGroups()},
		},
	})).Handler()
	server.TLS = &tls.Config{Certificates: []tls.Certificate{must(root.Leaf("127.0.0.1"))}}
	server.StartTLS()
	application := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))

	m.write("client.txt", secret)
	m.cli("secret set client --file client.txt")
	if m.hasFeatures() {
		m.cli("secret set orders --region eu --file client.txt")
	}
	values := strings.NewReplacer("$APPLICATION", application.URL, "$CA", strconv.Quote(string(root.CertPEM())))
	text := values.Replace(string(must(os.ReadFile("format"+m.format+".yaml")))) +
		fmt.Sprintf("---\nkind: IdentityProvider\nname: idp\n"+
			"oidc: {issuer: %q, client_id: mesh, client_secret: {secret: client}, ca: %q}\n", m.issuer, root.CertPEM())
	if m.since04() {
		text += m.deviceAuthorities()
	}
	if m.since05() {
		text += m.resourcesOf05()
	}
	if m.since06() {
		text += m.resourcesOf06()
	}
	for _, version := range []string{strings.Replace(text, "  - {paths: [/admin/]}\n", "", 1), text} {
		m.write("mesh.yaml", version)
		m.cli("apply -f mesh.yaml --wait")
	}
}

func browser(root *ca.Authority, user string) *dev.Browser {
	b := newBrowser(root)
	signInAt(b, app, user)
	return b
}

func newBrowser(root *ca.Authority) *dev.Browser {
	const here = "127.0.0.1"
	return dev.NewBrowser(dev.Config{CA: root.Pool(),
		Hosts: map[string]string{app: here, signIn: here, deviceHost: here, managedApp: here, consoleHost: here}})
}

func signInAt(b *dev.Browser, host, user string) {
	until("the sign-in of "+user, func() bool {
		resp, err := b.SignIn(context.Background(), "https://"+host+":"+proxy+"/", user+"@example.com", "password")
		return err == nil && resp.Body.Close() == nil && resp.StatusCode == http.StatusOK
	})
}

func cookie(b *dev.Browser, host string) string {
	return namedCookie(b, host, "__Host-iapmesh_session")
}

func namedCookie(b *dev.Browser, host, name string) string {
	c, ok := b.Cookie("https://"+host+":"+proxy+"/", name)
	if !ok {
		panic("no cookie " + name + " on " + host)
	}
	return c.Value
}

func status(b *dev.Browser, path string) int {
	resp := must(b.Get(context.Background(), "https://"+app+":"+proxy+path))
	defer resp.Body.Close()
	return resp.StatusCode
}

// either chooses between a command of 0.1 and its later name.
func (m *mesh) either(first, later string) string {
	if m.format == "1" {
		return first
	}
	return later
}

func (m *mesh) command(words ...string) *exec.Cmd {
	cmd := exec.Command(m.program, strings.Fields(strings.Join(words, " "))...)
	cmd.Dir, cmd.Stderr = m.dir, os.Stderr
	cmd.Env = []string{"HOME=" + m.dir, "IAPMESH_PROFILE=admin.json"}
	return cmd
}

func (m *mesh) cli(words ...string) {
	cmd := m.command(words...)
	cmd.Stdout = os.Stdout
	check(cmd.Run())
}

func (m *mesh) voters() int {
	out, _ := m.command("status -o json").Output()
	return strings.Count(strings.Join(strings.Fields(string(out)), ""), `"voter":true`)
}

func (m *mesh) start(names ...string) {
	for _, name := range names {
		m.running[name] = m.command(m.either("node", "run"), "--log-level error --config", name+".yaml")
		check(m.running[name].Start())
	}
	for _, name := range names {
		until(name+" is ready", func() bool { return ready(name) })
	}
}

func (m *mesh) stop(names ...string) {
	for _, name := range names {
		if cmd := m.running[name]; cmd != nil {
			delete(m.running, name)
			check(cmd.Process.Signal(syscall.SIGTERM))
			if err := cmd.Wait(); err != nil {
				log.Printf("%s: %v", name, err)
			}
		}
	}
}

func ready(name string) bool {
	resp, err := http.Get(fmt.Sprintf("http://127.0.0.1:%d/readyz", ports[name]+100))
	return err == nil && resp.Body.Close() == nil && resp.StatusCode == http.StatusOK
}

func (m *mesh) write(name, text string) {
	check(os.WriteFile(filepath.Join(m.dir, name), []byte(text), 0o600))
}

// pack leaves out what the program did not write, or what names this machine.
func (m *mesh) pack() {
	for _, name := range []string{"c1.yaml", "c2.yaml", "c3.yaml", "p1.yaml", "mesh.yaml", "client.txt",
		"bootstrap.key"} {
		check(os.Remove(filepath.Join(m.dir, name)))
	}

	name := "format"
	if m.etcd {
		name = "etcd"
	}
	f := must(os.Create(name + m.format + ".zip"))
	w := zip.NewWriter(f)
	w.RegisterCompressor(zip.Deflate,
		func(out io.Writer) (io.WriteCloser, error) { return flate.NewWriter(out, flate.BestCompression) })
	check(w.AddFS(os.DirFS(m.dir)))
	check(w.Close())
	check(f.Close())
}

func until(what string, ok func() bool) {
	ticks := time.Tick(250 * time.Millisecond)
	for deadline := time.Now().Add(2 * time.Minute); !ok(); <-ticks {
		if time.Now().After(deadline) {
			panic("still waiting for " + what)
		}
	}
}

func must[T any](v T, err error) T {
	check(err)
	return v
}

// check panics, so that the nodes are stopped.
func check(err error) {
	if err != nil {
		panic(err)
	}
}
