package nodetest

import (
	"context"
	"crypto"
	"crypto/tls"
	"crypto/x509"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/testkit/certtest"
)

// ProviderDown sets whether the identity provider responds to every request with 503.
func (m *Mesh) ProviderDown(down bool) { m.services.transmitter.down.Store(down) }

// CertifyHosts replaces the proxies' TLS certificate with a certificate for the given hosts.
func (m *Mesh) CertifyHosts(hosts ...string) {
	m.t.Helper()
	_, _, err := m.services.root.WriteLeaf(filepath.Join(m.dir, "ca"), "mesh", hosts...)
	m.must("issue the mesh's certificate", err)
}

// Admits reports whether a user can sign in with a new browser and load a page. It tries once.
func (r *Region) Admits(user, host, path string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	resp, err := r.mesh.services.browser().SignIn(ctx, r.URL(host, path), user, r.mesh.services.password(user))
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK && resp.Request.URL.Hostname() == host
}

// Shows reports whether a new browser can load a page without signing in. It tries once.
func (r *Region) Shows(host, path string) bool {
	ctx, cancel := context.WithTimeout(context.Background(), Patience)
	defer cancel()
	resp, err := r.mesh.services.browser().Get(ctx, r.URL(host, path))
	if err != nil {
		return false
	}
	defer resp.Body.Close()
	return resp.StatusCode == http.StatusOK && resp.Request.URL.Hostname() == host
}

// ExpireCertificate replaces the proxies' TLS certificate with a certificate that expired an hour ago.
func (m *Mesh) ExpireCertificate() {
	m.t.Helper()
	files := m.services.certificate
	old, err := tls.LoadX509KeyPair(files.CertFile, files.KeyFile)
	m.must("read the mesh's certificate", err)

	leaf := &x509.Certificate{DNSNames: old.Leaf.DNSNames, NotBefore: m.now().Add(-2 * time.Hour),
		NotAfter: m.now().Add(-time.Hour)}
	cert := certtest.SelfSignedWithKey(leaf, old.PrivateKey.(crypto.Signer))
	m.must("write the certificate", os.WriteFile(files.CertFile, []byte(cert.PEM), 0o600))
}

// RestartWithProbes restarts the node with probes of upstreams and identity providers enabled, as on real
// nodes.
func (r *Region) RestartWithProbes() {
	r.mesh.t.Helper()
	r.Stop()
	r.probes = true
	r.Start()
	r.AwaitReady()
}
