package e2e_test

import (
	"archive/tar"
	"archive/zip"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/http/cgi"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/health"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/reflection"

	"github.com/iapmesh/iapmesh/dev"
	"github.com/iapmesh/iapmesh/dev/ca"
	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// TestClientInteropThirdPartyClientsAuthenticateWithToken accesses applications with third-party clients that know nothing about the mesh. Each
// client sends a token, as docs/clients.md describes. Between two requests of each client, the node that it
// talks to is killed.
func TestClientInteropThirdPartyClientsAuthenticateWithToken(t *testing.T) {
	apps := os.Getenv("IAPMESH_APPS")
	if apps == "" {
		t.Skip("make e2e-apps runs this test")
	}
	for _, program := range []string{"git", "curl", "docker-registry", "skopeo", "npm", "pip3", "rclone"} {
		if _, err := exec.LookPath(program); err != nil {
			harness.Lacks(t, program)
		}
	}

	m := harness.StartMesh(t)
	west := m.In("eu-west")
	servePrograms(m, apps)
	c := newPrograms(m)
	c.grpcurl = filepath.Join(apps, "grpcurl/bin/grpcurl")
	c.signsIn(west)

	uses := map[string]func(t *testing.T, c *programs, before bool){
		"git": usesGit, "docker": usesRegistry, "npm": usesNPM, "pip": usesPip, "gRPC": usesGRPC, "curl": usesCurl,
		"rclone": usesRclone,
	}
	for name, use := range uses {
		t.Run(name, func(t *testing.T) { use(t, c, true) })
	}

	west.Kill()
	for name, use := range uses {
		t.Run(name+" after its node was killed", func(t *testing.T) { use(t, c, false) })
	}
}

// programs runs a user's client programs as if on a separate computer. They reach the mesh through a load
// balancer.
type programs struct {
	*harness.DevMesh
	grpcurl string // path of the grpcurl binary
	tokens  map[string]string
}

func newPrograms(m *harness.DevMesh) *programs {
	m.T.Helper()
	b := balancer{}
	for _, r := range m.Regions {
		b = append(b, r.Proxy)
	}
	at := b.serve(m.T)

	c := &programs{DevMesh: m, tokens: map[string]string{}}
	c.Env = append(harness.WithProxy(c.Env, "http://"+at), "SSL_CERT_FILE="+m.CAFile,
		"GIT_SSL_CAINFO="+m.CAFile, "CURL_CA_BUNDLE="+m.CAFile, "NODE_EXTRA_CA_CERTS="+m.CAFile,
		"REQUESTS_CA_BUNDLE="+m.CAFile,
		"GIT_TERMINAL_PROMPT=0", "GIT_CONFIG_NOSYSTEM=1", "DISPLAY=:0", "CI=true") // no automatic sign-in
	return c
}

// balancer is a list of proxy addresses. It connects to the first one that accepts.
type balancer []string

func (b balancer) dial(ctx context.Context) (net.Conn, error) {
	var errs []error
	for _, address := range b {
		c, err := new(net.Dialer).DialContext(ctx, "tcp", address)
		if err == nil {
			return c, nil
		}
		errs = append(errs, err)
	}
	return nil, errors.Join(errs...)
}

// serve starts an HTTP CONNECT proxy that sends every host to the balancer, because few programs resolve
// *.localhost to this computer. It returns the proxy's address.
func (b balancer) serve(t testing.TB) string {
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		to, err := b.dial(r.Context())
		if err != nil || r.Method != http.MethodConnect {
			http.Error(w, fmt.Sprint(err), http.StatusBadGateway)
			return
		}
		from, _, err := w.(http.Hijacker).Hijack()
		if err != nil {
			to.Close()
			return
		}
		fmt.Fprint(from, "HTTP/1.1 200 OK\r\n\r\n")
		spliceConns(from, to)
	}))
	t.Cleanup(s.Close)
	return s.Listener.Addr().String()
}

func spliceConns(a, b net.Conn) {
	go func() {
		_, _ = io.Copy(a, b)
		a.Close()
	}()
	_, _ = io.Copy(b, a)
	b.Close()
}

// signsIn runs iapmesh login and confirms the sign-in in a browser.
func (c *programs) signsIn(in harness.Region) {
	c.T.Helper()
	ctx, cancel := context.WithTimeout(c.T.Context(), harness.RequestWithin)
	defer cancel()
	cmd := exec.CommandContext(ctx, harness.Binary(c.T), "login", strings.TrimPrefix(in.URL(c.Hosts.Echo, ""),
		"https://"))
	c.confirmsLogin(cmd)
}

// confirmsLogin runs a command that calls iapmesh login, confirms ana's sign-in in a browser, and returns the
// command's output.
func (c *programs) confirmsLogin(cmd *exec.Cmd) string {
	c.T.Helper()
	said := &harness.Output{}
	cmd.Env, cmd.Dir, cmd.Stdout, cmd.Stderr = c.Env, c.Dir, said, said
	if err := cmd.Start(); err != nil {
		c.T.Fatal(err)
	}

	var address string
	harness.Eventually(c.T, harness.ReadyWithin, "iapmesh login prints a sign-in URL", func() error {
		if address = regexp.MustCompile(`https://\S+`).FindString(said.String()); address == "" {
			return errors.New(said.String())
		}
		return nil
	})

	ana := c.Person("ana")
	harness.Eventually(c.T, harness.DoneWithin, "the browser has confirmed the sign-in", func() error {
		page, err := ana.Browser.SignIn(c.T.Context(), address, ana.Username, ana.Password)
		if err != nil {
			return err
		}
		forms, err := dev.Forms(page)
		if err != nil || len(forms) != 1 {
			return fmt.Errorf("%d forms: %w", len(forms), err)
		}
		if page, err = ana.Browser.Submit(c.T.Context(), page, forms[0], nil); err == nil && page.StatusCode != http.StatusOK {
			err = errors.New(page.Status) // the sign-in is not yet in the replicated state
		}
		return err
	})

	if err := cmd.Wait(); err != nil {
		c.T.Fatalf("iapmesh login failed: %v; output: %s", err, said)
	}
	return said.String()
}

// token returns a cached token for a host, because a client keeps its token when its node is killed.
func (c *programs) token(t *testing.T, host string) string {
	t.Helper()
	if c.tokens[host] == "" {
		harness.Eventually(t, harness.DoneWithin, "there is a token for "+host, func() error {
			out, err := c.Try("token", host)
			c.tokens[host] = strings.TrimSpace(out)
			return err
		})
	}
	return c.tokens[host]
}

// does runs a program in the mesh's directory with text on stdin, and returns its output. It fails the test
// if the program fails.
func (c *programs) does(t *testing.T, text, name string, args ...string) string {
	t.Helper()
	out, err := c.tries(t, text, name, args...)
	if err != nil {
		t.Fatalf("%s %s: %v\n%s", name, args[0], err, out)
	}
	return out
}

func (c *programs) tries(t *testing.T, text, name string, args ...string) (string, error) {
	ctx, cancel := context.WithTimeout(t.Context(), 5*harness.RequestWithin) // some programs hash and send large files
	defer cancel()
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Env, cmd.Dir, cmd.Stdin = c.Env, c.Dir, strings.NewReader(text)
	out, err := cmd.CombinedOutput()
	return string(out), err
}

func usesGit(t *testing.T, c *programs, beforeKill bool) {
	const at = "https://git.localhost/shop.git"
	as := func(token string, args ...string) (string, error) {
		return c.tries(t, "", "git", append([]string{"-c", "user.name=ana", "-c", "user.email=ana@example.com",
			"-c", "core.compression=0", "-c", "core.bigFileThreshold=1m", // faster
			"-c", "credential.helper=!f() { echo username=any; echo password=" + token + "; }; f"}, args...)...)
	}
	git := func(args ...string) {
		t.Helper()
		if out, err := as(c.token(t, "git.localhost"), args...); err != nil {
			t.Fatalf("git %s: %v\n%s", args, err, out)
		}
	}

	if beforeKill {
		c.token(t, "git.localhost") // wait until the node serves the host
		// With a wrong password, Git shows the user how to get a token.
		if out, err := as("wrong", "clone", at, "nothing"); err == nil || !strings.Contains(out,
			"remote: Sign in first") || !strings.Contains(out, "iapmesh token git.localhost") {
			t.Errorf("git clone with a wrong password: error %v, want a failure that explains how to get a token:\n%s",
				err, out)
		}
		git("clone", at, "shop")
	}

	name := fmt.Sprint("before-", beforeKill)
	file := []byte(name)
	if beforeKill {
		file = randomBytes(100 << 20)
	}
	if err := os.WriteFile(filepath.Join(c.Dir, "shop", name), file, 0o600); err != nil {
		t.Fatal(err)
	}

	git("-C", "shop", "add", ".")
	git("-C", "shop", "commit", "-m", name)
	git("-C", "shop", "push", "origin", "HEAD")
	if beforeKill {
		git("clone", at, "clone")
		if got, err := os.ReadFile(filepath.Join(c.Dir, "clone", name)); err != nil || !bytes.Equal(got, file) {
			t.Errorf("pushed %d bytes and cloned %d back (error %v), want identical contents", len(file), len(got), err)
		}
	}

	// A CI job can read with its service key, but cannot push.
	token := strings.TrimSpace(c.Run("token", "git.localhost", "--key-file", "job.key"))
	if out, err := as(token, "ls-remote", at); err != nil || !strings.Contains(out, "refs/heads/") {
		t.Errorf("git ls-remote as a service = %s, error %v; want the branches listed", out, err)
	}
	if out, err := as(token, "-C", "shop", "push", "origin", "HEAD:refs/heads/job"); err == nil ||
		!strings.Contains(out, "403") {
		t.Errorf("git push as a service: want a 403 failure, got output: %s", out)
	}
}

func usesRegistry(t *testing.T, c *programs, beforeKill bool) {
	auth := filepath.Join(c.Dir, "registry.json")
	skopeo := func(text string, args ...string) string {
		return c.does(t, text, "skopeo", append([]string{"--insecure-policy"}, args...)...)
	}
	if !beforeKill { // Reuse the login from before the node was killed.
		skopeo("", "copy", "--src-authfile", auth, "docker://registry.localhost/shop:1", "dir:"+t.TempDir())
		return
	}

	layer := filepath.Join(c.Dir, "layer.tar")
	var files bytes.Buffer
	w := tar.NewWriter(&files)
	const size = 300 << 20
	if err := errors.Join(w.WriteHeader(&tar.Header{Name: "data", Mode: 0o644, Size: size}),
		write(w, string(randomBytes(size))), w.Close(), os.WriteFile(layer, files.Bytes(), 0o600)); err != nil {
		t.Fatal(err)
	}

	skopeo(c.token(t, "registry.localhost"), "login", "--authfile", auth, "-u", "any", "--password-stdin",
		"registry.localhost")
	skopeo("", "copy", "--dest-authfile", auth, "--preserve-digests", "tarball:"+layer, "docker://registry.localhost/shop:1")
}

// randomBytes returns n incompressible bytes.
func randomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.NewChaCha8([32]byte{}).Read(b) // it never fails
	return b
}

func write(w io.Writer, text string) error {
	_, err := io.WriteString(w, text)
	return err
}

func usesNPM(t *testing.T, c *programs, beforeKill bool) {
	config := filepath.Join(c.Dir, "npmrc")
	npm := func(dir string, args ...string) {
		t.Helper()
		c.does(t, "", "npm", append(args, "--prefix", dir, "--userconfig", config, "--cache", filepath.Join(c.Dir, "npm"),
			"--no-audit", "--no-fund", "--no-update-notifier")...)
	}
	if beforeKill {
		lib := filepath.Join(c.Dir, "lib")
		if err := errors.Join(os.Mkdir(lib, 0o700),
			os.WriteFile(filepath.Join(lib, "package.json"), []byte(`{"name": "@shop/lib", "version": "1.0.0"}`), 0o600),
			os.WriteFile(config, []byte("registry=https://npm.localhost/\n//npm.localhost/:_authToken="+
				c.token(t, "npm.localhost")+"\n"), 0o600)); err != nil {
			t.Fatal(err)
		}
		npm(lib, "publish", lib)
	}
	npm(t.TempDir(), "install", "@shop/lib")
}

func usesPip(t *testing.T, c *programs, _ bool) {
	c.does(t, "", "pip3", "download", "--isolated", "--no-deps", "--no-cache-dir", "--disable-pip-version-check",
		"--dest", t.TempDir(), "--index-url", "https://any:"+c.token(t, "pip.localhost")+"@pip.localhost/simple/", "shop")
}

// usesRclone copies and moves files on WebDAV servers, which reject a Destination header that names another
// host.
func usesRclone(t *testing.T, c *programs, beforeKill bool) {
	rclone := func(args ...string) string {
		t.Helper()
		return c.does(t, "", "rclone", append([]string{"--config", filepath.Join(c.Dir, "rclone.conf"), "--retries=1"},
			args...)...)
	}

	if beforeKill {
		c.token(t, "files.localhost") // wait until the node serves the host
		rclone("config", "create", "files", "webdav", "url=https://files.localhost/",
			"bearer_token_command="+harness.Binary(t)+" token files.localhost")
		rclone("config", "create", "team", "webdav", "url=https://team.localhost/team/", "user=any", "--obscure",
			"pass="+c.token(t, "team.localhost"))
	}

	for _, name := range []string{"files", "team"} {
		local, at, data := t.TempDir(), fmt.Sprintf("%s:%v/", name, beforeKill), randomBytes(10<<20)
		if err := os.WriteFile(filepath.Join(local, "é %#?&+;.bin"), data, 0o600); err != nil {
			t.Fatal(err)
		}

		rclone("copy", local, at+"new")
		rclone("copy", at+"new", at+"copied")
		rclone("moveto", at+"new/é %#?&+;.bin", at+"new/moved.bin")
		rclone("move", at+"new", at+"old") // the directory
		got := strings.Split(rclone("lsf", "-R", "--files-only", at), "\n")
		if slices.Sort(got); !slices.Equal(got, []string{"", "copied/é %#?&+;.bin", "old/moved.bin"}) {
			t.Errorf("files in %s = %q, want only the copied file and old/moved.bin", at, got)
		}

		rclone("copyto", at+"old/moved.bin", filepath.Join(local, "back"))
		if got, err := os.ReadFile(filepath.Join(local, "back")); err != nil || !bytes.Equal(got, data) {
			t.Errorf("%s: uploaded %d bytes and downloaded %d (error %v), want identical contents",
				at, len(data), len(got), err)
		}
	}
}

func usesGRPC(t *testing.T, c *programs, _ bool) {
	if _, err := os.Stat(c.grpcurl); err != nil {
		t.Skip("grpcurl is not installed")
	}

	// grpcurl does not use HTTPS_PROXY, so it connects through a local TCP forwarder.
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		for {
			from, err := l.Accept()
			if err != nil {
				return
			}
			to, err := balancer{c.Regions[0].Proxy, c.Regions[1].Proxy}.dial(t.Context())
			if err != nil {
				from.Close()
				continue
			}
			go spliceConns(from, to)
		}
	}()

	out := c.does(t, "", c.grpcurl, "-cacert", c.CAFile, "-authority", "grpc.localhost", "-H",
		"Authorization: Bearer "+c.token(t, "grpc.localhost"), l.Addr().String(), "grpc.health.v1.Health/Check")
	if !strings.Contains(out, "SERVING") {
		t.Errorf("gRPC health check = %s, want SERVING", out)
	}
}

func usesCurl(t *testing.T, c *programs, _ bool) {
	token := c.token(t, "echo.localhost")
	for _, header := range []string{"Authorization", "Proxy-Authorization"} {
		out := c.does(t, header+": Bearer "+token, "curl", "-sS", "--fail", "-H", "@-", "https://echo.localhost/echo")
		if !strings.Contains(out, "ana@example.com") || strings.Contains(out, token) {
			t.Errorf("token in the %s header: the application received %s, want ana's identity but not the token", header, out)
		}
	}

	out := c.does(t, "user = \"any:"+token+"\"", "curl", "-sS", "--fail", "-K", "-", "https://echo.localhost/echo")
	if !strings.Contains(out, "ana@example.com") {
		t.Errorf("token as the basic auth password: the application received %s, want ana's identity", out)
	}
}

// servePrograms starts the servers that the clients use (Git, pip, gRPC, WebDAV, a container registry and
// npm), and adds a route for each.
func servePrograms(m *harness.DevMesh, apps string) {
	t := m.T
	t.Helper()
	var routes strings.Builder
	routes.WriteString("---\nkind: Service\nname: job\n")
	route := func(name, url, more string) {
		fmt.Fprintf(&routes, "---\nkind: Route\nname: %s\nhosts: [%[1]s.localhost]\nidentity_providers: [dev]\n"+
			"allow: [{emails: [ana@example.com]}, {services: [job], paths: [/shop.git/info/, =/shop.git/git-upload-pack]}]\n"+
			"upstreams: [{url: %q%s\n", name, url, more)
	}

	git, err := exec.CommandContext(t.Context(), "git", "--exec-path").Output()
	if err != nil {
		t.Fatal(err)
	}
	repositories := t.TempDir()
	for _, args := range [][]string{
		{"init", "--bare", "shop.git"},
		{"-C", "shop.git", "config", "http.receivepack", "true"},
		// On a busy machine, compressing a large push takes longer than the route's timeout.
		{"-C", "shop.git", "config", "core.compression", "0"},
	} {
		cmd := exec.CommandContext(t.Context(), "git", args...)
		if cmd.Dir = repositories; cmd.Run() != nil {
			t.Fatalf("git %s failed", args)
		}
	}

	backend := &cgi.Handler{Path: filepath.Join(strings.TrimSpace(string(git)), "git-http-backend"),
		Env: []string{"GIT_PROJECT_ROOT=" + repositories, "GIT_HTTP_EXPORT_ALL=1"}}
	route("git", startUpstream(m, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		r.TransferEncoding = nil // cgi.Handler rejects chunked requests, but git-http-backend can read them to EOF
		backend.ServeHTTP(w, r)
	})), "}]")

	wheel := t.TempDir()
	if err := writeWheel(filepath.Join(wheel, "shop-1.0-py3-none-any.whl")); err != nil {
		t.Fatal(err)
	}
	index := http.NewServeMux()
	index.Handle("/simple/shop/", http.StripPrefix("/simple/shop/", http.FileServer(http.Dir(wheel))))
	route("pip", startUpstream(m, index), "}]")

	authority, err := ca.Open(filepath.Dir(m.CAFile))
	if err != nil {
		t.Fatal(err)
	}
	certificate, err := authority.Leaf("localhost")
	if err != nil {
		t.Fatal(err)
	}
	s := grpc.NewServer(grpc.Creds(credentials.NewServerTLSFromCert(&certificate)))
	grpc_health_v1.RegisterHealthServer(s, health.NewServer())
	reflection.Register(s)
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	_, port, _ := net.SplitHostPort(l.Addr().String())
	route("grpc", "https://localhost:"+port, fmt.Sprintf(", ca: %q}]", authority.CertPEM()))

	files, team := harness.FreeAddress(t), harness.FreeAddress(t)
	harness.StartProcess(t, m, "rclone", "serve", "webdav", t.TempDir(), "--addr", files)
	harness.StartProcess(t, m, "rclone", "serve", "webdav", t.TempDir(), "--addr", team, "--baseurl", "/team")
	route("files", "http://"+files, "}]\nallow_paths: [semicolon]")
	route("team", "http://"+team, "}]\nallow_paths: [semicolon]\npath: /team")

	registry, npm := harness.FreeAddress(t), harness.FreeAddress(t)
	for name, text := range map[string]string{
		"registry.yml": "version: 0.1\nstorage: {filesystem: {rootdir: " + t.TempDir() + "}}\nhttp: {addr: '" + registry + "'}\n",
		"npm.yml": "storage: " + t.TempDir() + "\nlisten: http://" + npm + "\nuplinks: {}\n" +
			"packages: {'**': {access: $all, publish: $all}}\nlog: {type: stdout, format: pretty, level: warn}\n",
	} {
		if err := os.WriteFile(filepath.Join(m.Dir, name), []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	harness.StartProcess(t, m, "docker-registry", "serve", "registry.yml")
	harness.StartProcess(t, m, "node", filepath.Join(apps, "node_modules/verdaccio/bin/verdaccio"), "--config", "npm.yml")
	harness.ListensOn(t, files, team, registry, npm)
	route("registry", "http://"+registry, "}]")
	route("npm", "http://"+npm, "}]\nallow_paths: [encoded_slash]")

	text, err := os.ReadFile(m.MeshYAML)
	if err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(m.MeshYAML, append(text, routes.String()...), 0o600); err != nil {
		t.Fatal(err)
	}
	m.Run("apply", "-f", m.MeshYAML, "--wait")
	m.Run("issue", "key", "--service", "job", "--key-out", "job.key", "--wait")
}

func startUpstream(m *harness.DevMesh, h http.Handler) string {
	s := httptest.NewServer(h)
	m.T.Cleanup(s.Close)
	return s.URL
}

// writeWheel writes the smallest Python wheel that pip accepts.
func writeWheel(path string) error {
	f, err := os.Create(path)
	if err != nil {
		return err
	}

	z := zip.NewWriter(f)
	for name, text := range map[string]string{
		"shop-1.0.dist-info/METADATA": "Metadata-Version: 2.1\nName: shop\nVersion: 1.0\n",
		"shop-1.0.dist-info/WHEEL":    "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
		"shop-1.0.dist-info/RECORD":   "",
	} {
		w, err := z.Create(name)
		if err != nil {
			return err
		}
		if err := write(w, text); err != nil {
			return err
		}
	}
	return errors.Join(z.Close(), f.Close())
}
