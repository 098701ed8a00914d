package proxy_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/testkit/certtest"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

// writePair writes a self-signed certificate for the given DNS names, and its key, to files in dir.
func writePair(t *testing.T, dir, file string, names ...string) proxy.CertificateFiles {
	t.Helper()
	return writePairAt(t, time.Now(), filepath.Join(dir, file), names...)
}

// writePairAt is like writePair, but the certificate is valid within an hour of the given time.
func writePairAt(t *testing.T, valid time.Time, path string, names ...string) proxy.CertificateFiles {
	t.Helper()
	dir, file := filepath.Split(path)
	cert := certtest.SelfSigned(&x509.Certificate{
		Subject: pkix.Name{CommonName: file}, DNSNames: names,
		NotBefore: valid.Add(-time.Hour), NotAfter: valid.Add(time.Hour),
	})

	files := proxy.CertificateFiles{CertFile: filepath.Join(dir, file+".crt"),
		KeyFile: filepath.Join(dir, file+".key")}
	must.Do(t, os.WriteFile(files.CertFile, []byte(cert.PEM), 0o600),
		os.WriteFile(files.KeyFile, []byte(cert.KeyPEM), 0o600))
	return files
}

func TestCertificatesAreFoundByNameAndReloaded(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	files := []proxy.CertificateFiles{
		writePair(t, dir, "first", "auth.example.com"), writePair(t, dir, "wild", "*.example.com"),
		writePair(t, dir, "exact", "billing.example.com"),
	}
	c, err := proxy.LoadCertificates(files, nil, nil)
	if err != nil {
		t.Fatal(err)
	}

	servedCertificate := func(name string) *x509.Certificate {
		t.Helper()
		found, err := c.GetCertificate(&tls.ClientHelloInfo{ServerName: name})
		if err != nil {
			t.Fatal(err)
		}
		return found.Leaf
	}

	for name, want := range map[string]string{
		"billing.example.com": "exact", "BILLING.example.com": "exact", "billing.example.com.": "exact",
		"other.example.com": "wild", "auth.example.com": "first",
		"a.b.example.com": "first", "example.com": "first", "": "first", "evil.org": "first",
	} {
		if got := servedCertificate(name).Subject.CommonName; got != want {
			t.Errorf("certificate for %q = %s, want %s", name, got, want)
		}
	}

	before := servedCertificate("billing.example.com").SerialNumber
	if err := c.Reload(); err != nil || servedCertificate("billing.example.com").SerialNumber != before {
		t.Errorf("Reload of unchanged files: error %v; want no error and the same certificate", err)
	}

	writePair(t, dir, "exact", "billing.example.com", "more.example.com")
	if err := c.Reload(); err != nil || servedCertificate("billing.example.com").SerialNumber.Cmp(before) == 0 ||
		servedCertificate("more.example.com").Subject.CommonName != "exact" {
		t.Errorf("Reload after the files changed: error %v; want no error and the new certificate for both names", err)
	}

	if err := os.WriteFile(files[2].KeyFile, []byte("half a key"), 0o600); err != nil {
		t.Fatal(err)
	}
	before = servedCertificate("billing.example.com").SerialNumber
	if err := c.Reload(); err == nil || servedCertificate("billing.example.com").SerialNumber.Cmp(before) != 0 {
		t.Errorf("Reload with a corrupt key: error %v; want an error and the previous certificate", err)
	}

	if _, err := proxy.LoadCertificates(nil, nil, nil); err == nil {
		t.Error("LoadCertificates without any certificate succeeded, want an error")
	}
	if _, err := proxy.LoadCertificates(files, nil, nil); err == nil || !strings.Contains(err.Error(), "exact.key") {
		t.Errorf("LoadCertificates with a corrupt key: got error %v, want one that names exact.key", err)
	}
}

func TestValidCertificateIsPreferredOverExpiredOrNotYetValid(t *testing.T) {
	t.Parallel()
	dir, yesterday, tomorrow := t.TempDir(), time.Now().Add(-24*time.Hour), time.Now().Add(24*time.Hour)
	acmeFiles := writePair(t, dir, "acme", "acme.test")
	acme := must.Get(tls.LoadX509KeyPair(acmeFiles.CertFile, acmeFiles.KeyFile))

	c := must.Get(proxy.LoadCertificates([]proxy.CertificateFiles{
		writePair(t, dir, "first", "first.test"),
		writePairAt(t, yesterday, filepath.Join(dir, "expired"),
			"a.example.com", "renewed.test", "acme.test", "alone.test"),
		writePairAt(t, tomorrow, filepath.Join(dir, "future"), "b.example.com"),
		writePair(t, dir, "wildcard", "*.example.com"),
		writePair(t, dir, "renewed", "renewed.test"),
	}, func(name string) *tls.Certificate {
		return map[string]*tls.Certificate{"acme.test": &acme}[name]
	}, nil))

	for name, want := range map[string]string{
		"a.example.com": "wildcard", "b.example.com": "wildcard", "renewed.test": "renewed",
		"acme.test": "acme", "alone.test": "expired",
	} {
		found := must.Get(c.GetCertificate(&tls.ClientHelloInfo{ServerName: name}))
		if got := found.Leaf.Subject.CommonName; got != want {
			t.Errorf("certificate for %s = %s, want %s", name, got, want)
		}
	}
}

// serve runs the mesh's proxy as a node does.
func (mesh *testMesh) serve(t *testing.T) (address string, stop func(delay time.Duration) error) {
	t.Helper()
	l, err := (&net.ListenConfig{}).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	return l.Addr().String(), mesh.serveOn(t, l)
}

func (mesh *testMesh) serveOn(t *testing.T, l net.Listener) (stop func(delay time.Duration) error) {
	t.Helper()
	certificates, err := proxy.LoadCertificates([]proxy.CertificateFiles{writePair(t, t.TempDir(), "c",
		"*.example.com")}, nil, nil)
	if err != nil {
		t.Fatal(err)
	}

	cfg := mesh.cfg
	cfg.Certificates = certificates
	p, err := proxy.New(cfg)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	go func() { done <- p.Run(ctx, l) }()
	t.Cleanup(cancel)
	return func(delay time.Duration) error {
		p.Leave(ctx, l, delay)
		cancel()
		return <-done
	}
}

func TestRunServesHTTPSUntilItIsStopped(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	address, stop := mesh.serve(t)

	for _, version := range []int{1, 2} {
		transport := &http.Transport{
			TLSClientConfig:   &tls.Config{InsecureSkipVerify: true, ServerName: "billing.example.com"},
			ForceAttemptHTTP2: version == 2,
		}
		r, err := http.NewRequestWithContext(t.Context(), http.MethodGet, "https://"+address+"/x", nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Host = "billing.example.com"
		r.AddCookie(mesh.ana())

		res, err := transport.RoundTrip(r)
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(res.Body)
		res.Body.Close()
		if err != nil || res.StatusCode != 200 || res.ProtoMajor != version ||
			!bytes.Contains(body, []byte(`"https"`)) {
			t.Errorf("got %s %d, body %s, error %v; want HTTP/%d 200 with the scheme https in the body",
				res.Proto, res.StatusCode, body, err, version)
		}
		transport.CloseIdleConnections()
	}

	old := &tls.Config{InsecureSkipVerify: true, MaxVersion: tls.VersionTLS11}
	if c, err := (&tls.Dialer{Config: old}).DialContext(t.Context(), "tcp", address); err == nil {
		c.Close()
		t.Error("the TLS 1.1 handshake succeeded, want it refused")
	}

	if err := stop(0); err != nil {
		t.Error(err)
	}
}

func TestRunSendsHealthChecksToUpstreams(t *testing.T) {
	t.Parallel()
	asked := make(chan string, 100)
	mesh := newTestMesh(t, options{routes: strings.Replace(routesYAML, "name: open\n", "name: open\nhealth: /healthz\n", 1),
		app: http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			select {
			case asked <- r.URL.Path:
			default:
			}
		})})
	_, stop := mesh.serve(t)

	select {
	case path := <-asked:
		if path != "/healthz" {
			t.Errorf("path of the health check = %s, want /healthz", path)
		}
	case <-time.After(patience):
		t.Error("timed out waiting for a health check")
	}

	if err := stop(0); err != nil {
		t.Error(err)
	}
}

// Browsers send all requests for a host over one HTTP/2 connection.
func TestStalledUploadDoesNotBlockOtherUploads(t *testing.T) {
	t.Parallel()
	slow := httptest.NewUnstartedServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		<-r.Context().Done()
	}))
	slow.Config.Protocols = new(http.Protocols)
	slow.Config.Protocols.SetUnencryptedHTTP2(true) // the HTTP/2 server buffers 1 MB before its handler reads
	slow.Start()
	defer slow.Close()

	mesh := newTestMesh(t, options{routes: routesYAML + fmt.Sprintf(`---
kind: Route
name: slow
hosts: [slow.example.com]
upstreams: [{url: "h2c://%s"}]
allow: [{anyone: true}]
`, slow.Listener.Addr())})
	address, stop := mesh.serve(t)

	c := &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{InsecureSkipVerify: true}}
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	upload := func(host string, body io.Reader) error {
		r, err := http.NewRequestWithContext(ctx, http.MethodPost, "https://"+address+"/upload", body)
		if err != nil {
			return err
		}
		r.Host = host
		res, err := c.RoundTrip(r)
		if err != nil {
			return err
		}
		defer res.Body.Close()
		if res.StatusCode != http.StatusOK || res.ProtoMajor != 2 {
			return errors.New(res.Proto + " " + res.Status)
		}
		return nil
	}

	stuck, uploadEnded := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(uploadEnded)
		_ = upload("slow.example.com", &zeros{after: 2 << 20, reached: stuck}) // ends with ctx
	}()
	<-stuck
	if err := upload("open.example.com", bytes.NewReader(make([]byte, 1<<20))); err != nil {
		t.Error(err)
	}

	cancel()
	<-uploadEnded
	if err := stop(0); err != nil {
		t.Error(err)
	}
}

// zeros is an endless request body. It closes reached once the number of bytes read exceeds after.
type zeros struct {
	after   int
	reached chan struct{}
}

func (z *zeros) Read(b []byte) (int, error) {
	clear(b)
	if z.after >= 0 {
		if z.after -= len(b); z.after < 0 {
			close(z.reached)
		}
	}
	return len(b), nil
}

// The HTTP server no longer tracks a hijacked WebSocket connection, but it must still be closed when the
// node stops.
func TestStoppingNodeClosesWebSockets(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	address, stop := mesh.serve(t)

	c, err := (&tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true,
		ServerName: "billing.example.com"}}).DialContext(t.Context(), "tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	if _, err := io.WriteString(c,
		"GET /ws HTTP/1.1\r\nHost: billing.example.com\r\nConnection: Upgrade\r\nUpgrade: "+
			"websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nCookie: "+
			mesh.ana().String()+"\r\n\r\n"); err != nil {
		t.Fatal(err)
	}
	waittest.Eventually(mesh.t, "the WebSocket is open", func() bool { return mesh.live.Stats(nil).Streams == 1 })

	if err := stop(0); err != nil {
		t.Error(err)
	}
	if open := mesh.live.Stats(nil).Streams; open != 0 {
		t.Errorf("open streams after the stop = %d, want 0", open)
	}

	goingAway := "\x88\x07\x03\xe9ended" // close code 1001 (going away), so that scripts reconnect
	if got, err := io.ReadAll(c); err != nil || !bytes.HasSuffix(got, []byte(goingAway)) {
		t.Errorf("WebSocket data = %q, error %v; want it to end with a close frame with code 1001", got, err)
	}
}

// h2 sends an HTTP/2 request with exactly the given header fields. It returns the status, "reset" or
// "closed".
func (mesh *testMesh) h2(fields ...hpack.HeaderField) string {
	mesh.t.Helper()
	for range 10 {
		if status, answered := mesh.tryH2(fields); answered {
			return status
		}
	}
	return "closed"
}

// tryH2 makes one attempt of h2. It reports false if the server closed the connection without responding,
// which happens when the first frame takes two seconds to arrive, as it can on a busy machine.
func (mesh *testMesh) tryH2(fields []hpack.HeaderField) (status string, answered bool) {
	t := mesh.t
	t.Helper()
	c, err := (&tls.Dialer{Config: &tls.Config{InsecureSkipVerify: true,
		NextProtos: []string{"h2"}}}).DialContext(t.Context(), "tcp", mesh.server.Listener.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	var block, out bytes.Buffer
	encoder := hpack.NewEncoder(&block)
	for _, f := range fields {
		if err := encoder.WriteField(f); err != nil {
			t.Fatal(err)
		}
	}

	framer := http2.NewFramer(&out, c)
	framer.ReadMetaHeaders = hpack.NewDecoder(4096, nil)
	out.WriteString(http2.ClientPreface)
	if err := errors.Join(framer.WriteSettings(), framer.WriteHeaders(http2.HeadersFrameParam{StreamID: 1,
		BlockFragment: block.Bytes(), EndHeaders: true, EndStream: true})); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Write(out.Bytes()); err != nil {
		return "", false
	}

	for {
		f, err := framer.ReadFrame()
		if err != nil {
			return "", false
		}
		switch f := f.(type) {
		case *http2.MetaHeadersFrame:
			return f.PseudoValue("status"), true
		case *http2.RSTStreamFrame:
			return "reset", true
		case *http2.GoAwayFrame:
			return "closed", true
		}
	}
}

func TestHTTP2AuthorityAndPathAreValidated(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{http2: true})

	for name, tc := range map[string]struct {
		authority, host, path string
		want                  string
	}{
		"as usual":        {"open.example.com", "", "/", "200"},
		"case":            {"OPEN.example.com", "", "/", "200"},
		"Host, the same":  {"open.example.com", "open.example.com", "/", "200"},
		"Host, another":   {"open.example.com", "billing.example.com", "/", "400"},
		"Host alone":      {"", "open.example.com", "/", "200"},
		"path without /":  {"open.example.com", "", "x", "reset"},
		"absolute path":   {"open.example.com", "", "https://billing.example.com/", "reset"},
		"dot segment":     {"open.example.com", "", "/a/../b", "400"},
		"encoded slash":   {"open.example.com", "", "/a%2fb", "400"},
		"authority, user": {"a@open.example.com", "", "/", "reset"},
	} {
		t.Run(name, func(t *testing.T) {
			fields := []hpack.HeaderField{{Name: ":method", Value: "GET"}, {Name: ":scheme", Value: "https"},
				{Name: ":path", Value: tc.path}}
			if tc.authority != "" {
				fields = append(fields, hpack.HeaderField{Name: ":authority", Value: tc.authority})
			}
			if tc.host != "" {
				fields = append(fields, hpack.HeaderField{Name: "host", Value: tc.host})
			}

			if got := mesh.h2(fields...); got != tc.want && !(tc.want == "reset" && (got == "400" || got == "closed")) {
				t.Errorf("result of the request = %s, want %s", got, tc.want)
			}
		})
	}
}

func TestProxyReportsMetricsAndRequestRate(t *testing.T) {
	t.Parallel()
	mesh := newTestMesh(t, options{})
	registry := prometheus.NewRegistry()
	var later atomic.Int64
	start := time.Now()
	cfg := mesh.cfg
	cfg.Registerer, cfg.Now = registry, func() time.Time { return start.Add(time.Duration(later.Load())) }

	files := writePair(t, t.TempDir(), "open", "open.example.com")
	certificates, err := proxy.LoadCertificates([]proxy.CertificateFiles{files}, nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	cfg.Certificates = certificates
	p, err := proxy.New(cfg)
	if err != nil {
		t.Fatal(err)
	}

	serve := func(host string) {
		r := mesh.request(http.MethodGet, host, "/", nil)
		r.RequestURI, r.RemoteAddr = "/", "127.0.0.1:5"
		p.ServeHTTP(&discardWriter{header: http.Header{}}, r)
	}
	for range 20 {
		serve("open.example.com")
	}
	serve("billing.example.com")
	serve("unknown.example.com")

	if got := p.RPS(); got != 0 {
		t.Errorf("RPS before the first second has ended = %v, want 0", got)
	}
	later.Add(int64(time.Second))
	if got := p.RPS(); got != 2.2 {
		t.Errorf("RPS after one second = %v, want 2.2", got)
	}
	later.Add(int64(time.Minute))
	if got := p.RPS(); got != 0 {
		t.Errorf("RPS a minute later = %v, want 0", got)
	}

	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	const lifetime = "iapmesh_host_certificate_lifetime_seconds"
	counts := map[string]float64{}
	for _, f := range families {
		if !slices.Contains([]string{"iapmesh_requests_total", "iapmesh_requests_refused_total",
			"iapmesh_host_certificate_expiry_timestamp_seconds", lifetime}, f.GetName()) {
			continue
		}
		for _, m := range f.GetMetric() {
			labels := ""
			if f.GetName() == lifetime {
				labels = "lifetime "
			}
			for _, l := range m.GetLabel() {
				labels += l.GetName() + "=" + l.GetValue() + " "
			}
			counts[labels] = m.GetCounter().GetValue() + m.GetGauge().GetValue()
		}
	}

	if counts["code=200 decision=allow route=open "] != 20 ||
		counts["code=401 decision=none route=billing "] != 1 || counts["code=404 decision=none route= "] != 1 ||
		counts["code=401 reason=unauthenticated "] != 1 || counts["code=404 reason=unknown_host "] != 1 {
		t.Errorf("metrics = %v, want 20 allowed requests, one 401 (unauthenticated) and one 404 (unknown_host)", counts)
	}

	shown, err := certificates.GetCertificate(&tls.ClientHelloInfo{ServerName: "open.example.com"})
	if err != nil || counts["host=open.example.com "] != float64(shown.Leaf.NotAfter.Unix()) {
		t.Errorf("certificate expiry metric = %v (GetCertificate error %v), want the certificate's NotAfter",
			counts["host=open.example.com "], err)
	}
	want := shown.Leaf.NotAfter.Sub(shown.Leaf.NotBefore).Seconds()
	if got := counts["lifetime host=open.example.com "]; got != want {
		t.Errorf("the certificate's lifetime is %v, want %v", got, want)
	}
}

// discardWriter is an http.ResponseWriter that discards the response.
type discardWriter struct{ header http.Header }

func (n *discardWriter) Header() http.Header         { return n.header }
func (n *discardWriter) Write(b []byte) (int, error) { return len(b), nil }
func (n *discardWriter) WriteHeader(int)             {}

func TestNewRejectsConfigWithoutRequiredFields(t *testing.T) {
	t.Parallel()
	_, err := proxy.New(proxy.Config{Node: "eu", Verifier: session.NewVerifier(session.Config{})})
	for _, field := range []string{"Region", "Views", "Live", "Issuer", "Spool", "Refusals", "SignIn"} {
		if err == nil || !strings.Contains(err.Error(), field+" is required") {
			t.Errorf("New without %s: got error %v, want it to say that the field is required", field, err)
		}
	}
}
