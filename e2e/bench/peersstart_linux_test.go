package bench_test

import (
	"bufio"
	"cmp"
	"context"
	"crypto"
	"crypto/rand"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"errors"
	"flag"
	"fmt"
	"net"
	"net/http"
	"net/http/httputil"
	"net/url"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"runtime"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/crypto/bcrypt"

	"github.com/iapmesh/iapmesh/e2e/internal/harness"
)

// startPeers starts the peers in a comma-separated list, or every peer for "all". An absolute path names a
// node binary, and may be followed by ":after_answer".
func startPeers(t *testing.T, list string, app application) []*peer {
	t.Helper()
	old := os.Getenv("IAPMESH_OLD")
	if list == "all" {
		list = "haproxy,nginx,oauth2-proxy,reverseproxy,new,copy,after_answer"
		if old != "" {
			list += ",old"
		}
	}

	others := map[string]func(*harness.DevMesh, application) *peer{
		"haproxy": startHAProxy, "nginx": startNginx,
		"oauth2-proxy": startOAuth2Proxy, "reverseproxy": startReverseProxy,
	}
	nodes := map[string]string{"new": harness.Binary(t), "copy": harness.Binary(t), "after_answer": harness.Binary(t) + ":after_answer",
		"old": old}

	names := strings.Split(list, ",")
	peers := make([]*peer, len(names))
	var m *harness.DevMesh
	for i, name := range names {
		if others[name] != nil {
			continue
		}
		program, durable, _ := strings.Cut(cmp.Or(nodes[name], name), ":")
		if !filepath.IsAbs(program) {
			t.Fatalf("PEERS has %q: want haproxy, nginx, oauth2-proxy, reverseproxy, new, copy, after_answer, "+
				"old (with OLD), or the absolute path of a binary", name)
		}
		m = harness.StartMeshOf(t, program)
		peers[i] = nodeAsPeer(m, app, durable)
		peers[i].program = program
	}
	if m == nil {
		t.Fatal("PEERS must include an iapmesh node, because the other proxies use its certificate")
	}

	for i, name := range names {
		if start := others[name]; start != nil {
			peers[i] = start(m, app)
		}
		peers[i].name = name
		t.Logf("%s is process %d", name, peers[i].pid)
	}
	return peers
}

func needsProgram(t testing.TB, name, from string) {
	t.Helper()
	if _, err := exec.LookPath(name); err != nil {
		t.Fatalf("%s is not in PATH: install %s", name, from)
	}
}

// nodeAsPeer adds routes to the application, and returns the mesh's last node as a peer. It avoids the
// first node, which is also the aggregator and stores all other nodes' records.
func nodeAsPeer(m *harness.DevMesh, app application, durable string) *peer {
	m.T.Helper()
	file := filepath.Join(m.T.TempDir(), "bench.yaml")
	common := fmt.Sprintf("kind: Route\nhosts: [%s]\nidentity_providers: [dev]\nallow: [{authenticated: true}]\n",
		m.Hosts.Echo)
	if durable != "" {
		common += "audit: {durable: " + durable + "}\n"
	}
	routes := fmt.Sprintf("%sname: bench\npath: /bench\nupstreams: [{url: http://%s}]\n---\n"+
		"%[1]sname: bench-tls\npath: /bench/tls\nupstreams: [{url: https://%[3]s, ca: %[4]q}]\n",
		common, app.plain, app.tls, app.ca)
	if err := os.WriteFile(file, []byte(routes), 0o600); err != nil {
		m.T.Fatal(err)
	}
	m.Run("apply", "-f", file)

	in := m.In(m.Regions[len(m.Regions)-1].Name)
	ana := m.Person("ana")
	ana.SignsIn(in, m.Hosts.Echo)
	harness.Eventually(m.T, harness.LoadWithin, "the new route serves", func() error {
		a, err := ana.Tries(in, m.Hosts.Echo, "/bench/64")
		if err == nil && a.Status != http.StatusOK {
			err = fmt.Errorf("%s: status %d", a.URL, a.Status)
		}
		return err
	})

	page, err := url.Parse(in.URL(m.Hosts.Echo, "/bench/"))
	if err != nil {
		m.T.Fatal(err)
	}
	var cookies []string
	for _, c := range ana.API.Jar.Cookies(page) {
		cookies = append(cookies, c.Name+"="+c.Value)
	}
	return &peer{node: true, mesh: m, pid: in.PID, address: in.Proxy, ops: in.Ops, host: page.Host, roots: m.Roots,
		cookie: strings.Join(cookies, "; ")}
}

func startHAProxy(m *harness.DevMesh, app application) *peer {
	m.T.Helper()
	needsProgram(m.T, "haproxy", "Debian's haproxy")
	dir := m.T.TempDir()

	key, err := rsa.GenerateKey(rand.Reader, 2048)
	if err != nil {
		m.T.Fatal(err)
	}
	public, err := x509.MarshalPKIXPublicKey(key.Public())
	if err != nil {
		m.T.Fatal(err)
	}
	text := pem.EncodeToMemory(&pem.Block{Type: "PUBLIC KEY", Bytes: public})
	if err := os.WriteFile(filepath.Join(dir, "key.pem"), text, 0o600); err != nil {
		m.T.Fatal(err)
	}

	encode := base64.RawURLEncoding.EncodeToString
	token := encode([]byte(`{"alg":"RS256","typ":"JWT"}`)) + "." +
		encode([]byte(`{"sub":"ana","email":"ana@example.com","groups":["staff","finance"]}`))
	sum := sha256.Sum256([]byte(token))
	signature, err := rsa.SignPKCS1v15(rand.Reader, key, crypto.SHA256, sum[:])
	if err != nil {
		m.T.Fatal(err)
	}

	harness.WriteFile(m.T, filepath.Join(dir, "ca.pem"), app.ca)
	p := startPeer(m, "haproxy", dir, `global
  nbthread PROCESSORS
defaults
  mode http
  timeout connect 5s
  timeout client 1h
  timeout server 1h
  http-reuse always
frontend f
  bind ADDRESS ssl crt DIR/tls.pem alpn h2,http/1.1
  http-request set-var(txn.token) req.cook(token)
  http-request deny deny_status 401 unless { var(txn.token),jwt_verify("RS256","DIR/key.pem") -m int 1 }
  use_backend tls if { path_beg /bench/tls/ }
  default_backend b
backend tls
  server s `+app.tls+` ssl verify required ca-file DIR/ca.pem
backend b
  server s `+app.plain+"\n", "haproxy", "-db", "-f")
	p.cookie = "token=" + token + "." + encode(signature)
	return p
}

func startNginx(m *harness.DevMesh, app application) *peer {
	m.T.Helper()
	needsProgram(m.T, "nginx", "Debian's nginx-light")
	p := startPeer(m, "nginx", m.T.TempDir(), `daemon off;
pid DIR/pid;
error_log stderr error;
worker_processes PROCESSORS;
worker_rlimit_nofile 16384;
events { worker_connections 8192; }
http {
  access_log off;
  client_body_temp_path DIR/body;
  proxy_temp_path DIR/proxy;
  fastcgi_temp_path DIR/fastcgi;
  uwsgi_temp_path DIR/uwsgi;
  scgi_temp_path DIR/scgi;
  proxy_max_temp_file_size 0;
  keepalive_requests 1000000000;
  keepalive_timeout 1h;
  proxy_read_timeout 1h;
  upstream application { server `+app.plain+`; keepalive 512; keepalive_requests 1000000000; }
  upstream secure { server `+app.tls+`; keepalive 512; keepalive_requests 1000000000; }
  client_max_body_size 0;
  proxy_request_buffering off;
  map $http_upgrade $connection_upgrade { default upgrade; '' ''; }
  server {
    listen ADDRESS ssl http2;
    ssl_certificate DIR/tls.pem;
    ssl_certificate_key DIR/tls.pem;
    ssl_protocols TLSv1.2 TLSv1.3;
    location /bench/tls/ {
      proxy_pass https://secure;
      proxy_http_version 1.1;
      proxy_set_header Connection '';
    }
    location / {
      proxy_pass http://application;
      proxy_http_version 1.1;
      proxy_set_header Upgrade $http_upgrade;
      proxy_set_header Connection $connection_upgrade;
    }
  }
}
`, "nginx", "-e", "stderr", "-c")
	p.cookie = unusedCookie
	return p
}

// startOAuth2Proxy starts oauth2-proxy and signs in with a password, which needs no provider and gives the
// smallest cookie.
func startOAuth2Proxy(m *harness.DevMesh, app application) *peer {
	m.T.Helper()
	needsProgram(m.T, "oauth2-proxy", "conda-forge's oauth2-proxy")
	dir, password := m.T.TempDir(), rand.Text()
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.MinCost)
	if err != nil {
		m.T.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "users"), fmt.Appendf(nil, "ana:%s\n", hash), 0o600); err != nil {
		m.T.Fatal(err)
	}

	p := startPeer(m, "oauth2-proxy", dir, `http_address = "127.0.0.1:0"
https_address = "ADDRESS"
tls_cert_file = "DIR/tls.pem"
tls_key_file = "DIR/tls.pem"
upstreams = ["http://`+app.plain+`/"]
htpasswd_file = "DIR/users"
logging_filename = "DIR/log"
cookie_secret = "`+base64.URLEncoding.EncodeToString([]byte(rand.Text()[:24]))+`"
email_domains = ["*"]
provider = "oidc"
client_id = "unused"
client_secret = "unused"
skip_oidc_discovery = true
oidc_issuer_url = "http://127.0.0.1:0"
oidc_jwks_url = "http://127.0.0.1:0"
login_url = "http://127.0.0.1:0"
redeem_url = "http://127.0.0.1:0"
`, "oauth2-proxy", "--config")
	p.onlyHTTP1, p.onlyPlain = true, true

	form := "username=ana&password=" + password
	c, err := p.dial(m.T)
	if err != nil {
		m.T.Fatal(err)
	}
	defer c.Close()
	fmt.Fprintf(c, "POST /oauth2/sign_in HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n"+
		"Content-Type: application/x-www-form-urlencoded\r\n\r\n%s", p.host, len(form), form)
	r, err := http.ReadResponse(bufio.NewReader(c), nil)
	if err != nil {
		m.T.Fatal(err)
	}
	defer r.Body.Close()

	if len(r.Cookies()) != 1 {
		m.T.Fatalf("sign in at oauth2-proxy: status %d with %d cookies, want one", r.StatusCode, len(r.Cookies()))
	}
	p.cookie = r.Cookies()[0].Name + "=" + r.Cookies()[0].Value
	return p
}

// startReverseProxy runs TestBareReverseProxy in a separate process.
func startReverseProxy(m *harness.DevMesh, app application) *peer {
	m.T.Helper()
	p := startPeer(m, "reverseproxy", m.T.TempDir(), "ADDRESS\nDIR/tls.pem\n"+app.plain,
		os.Args[0], "-test.run=^TestBareReverseProxy$")
	p.cookie, p.onlyPlain = unusedCookie, true
	return p
}

// TestBareReverseProxy is not a test, but the "reverseproxy" peer of TestPeers: an httputil.ReverseProxy
// that reuses connections and buffers, and does no authentication. Its argument is a file with three lines:
// its address, its certificate, and the application's address.
func TestBareReverseProxy(t *testing.T) {
	if os.Getenv("IAPMESH_PEERS") == "" || flag.NArg() != 1 {
		t.Skip("only TestPeers runs this helper process")
	}

	text, err := os.ReadFile(flag.Arg(0))
	if err != nil {
		t.Fatal(err)
	}
	lines := strings.Split(string(text), "\n")
	to := &url.URL{Scheme: "http", Host: lines[2]}
	server := &http.Server{Addr: lines[0], ReadHeaderTimeout: time.Minute, Handler: &httputil.ReverseProxy{
		Rewrite:    func(r *httputil.ProxyRequest) { r.SetURL(to) },
		Transport:  &http.Transport{MaxIdleConnsPerHost: 512, DisableCompression: true},
		BufferPool: &copyBuffers{sync.Pool{New: func() any { return new(copyBuffer) }}},
	}}

	ctx, stop := signal.NotifyContext(t.Context(), syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, func() { _ = server.Close() })
	if err := server.ListenAndServeTLS(lines[1], lines[1]); !errors.Is(err, http.ErrServerClosed) {
		t.Fatal(err)
	}
}

type (
	copyBuffer  [32 << 10]byte
	copyBuffers struct{ pool sync.Pool }
)

func (c *copyBuffers) Get() []byte  { return c.pool.Get().(*copyBuffer)[:] }
func (c *copyBuffers) Put(b []byte) { c.pool.Put((*copyBuffer)(b)) }

// unusedCookie is as long as the cookies of the peers that verify one.
var unusedCookie = "none=" + strings.Repeat("x", 500)

// startPeer starts a proxy with the mesh's own certificate. It appends the path of the configuration file
// to command.
func startPeer(m *harness.DevMesh, name, dir, config string, command ...string) *peer {
	m.T.Helper()
	harness.WriteJoined(m.T, filepath.Join(dir, "tls.pem"), filepath.Join(m.Dir, "tls.pem"),
		filepath.Join(m.Dir, "tls-key.pem"))
	address := harness.FreeAddress(m.T)
	file := filepath.Join(dir, "peer.conf")
	config = strings.NewReplacer("DIR", dir, "ADDRESS", address, "PROCESSORS", strconv.Itoa(runtime.NumCPU())).
		Replace(config)
	if err := os.WriteFile(file, []byte(config), 0o600); err != nil {
		m.T.Fatal(err)
	}

	out := &harness.Output{}
	cmd := exec.Command(command[0], append(command[1:], file)...)
	cmd.Stdout, cmd.Stderr = out, out
	if err := cmd.Start(); err != nil {
		m.T.Fatal(err)
	}
	m.T.Cleanup(func() {
		_ = cmd.Process.Signal(syscall.SIGTERM)
		_ = cmd.Wait() // the error only reports the signal
	})

	harness.Eventually(m.T, harness.LoadWithin, name+" listens", func() error {
		c, err := net.Dial("tcp", address)
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return c.Close()
	})
	_, port, _ := net.SplitHostPort(address)
	return &peer{pid: cmd.Process.Pid, address: address, host: m.Hosts.Echo + ":" + port, roots: m.Roots}
}
