// Package ca implements the development certificate authority. It keeps one ECDSA P-256 root per directory,
// and issues TLS certificates for the host names of a development mesh.
//
// A critical name constraint (RFC 5280 §4.2.1.10) limits the root to localhost, its subdomains and loopback
// addresses, so that trusting it in a browser affects no other sites. Open can permit more names when it
// creates a root. The private key is readable only by its owner. The mesh's own CA, for nodes and
// administrators, is in package keyring.
package ca

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	rootLife = 5 * 365 * 24 * time.Hour
	leafLife = 90 * 24 * time.Hour
	backdate = time.Hour

	rootFile = "dev-ca-key.pem" // certificate and key in one 0600 file, so that they always match
	certFile = "dev-ca.pem"     // only the certificate, for trust stores
)

// Authority is a development CA. Its methods may be called concurrently.
type Authority struct {
	dir  string
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
	pool *x509.CertPool
}

// Open loads the CA in dir, creating it if necessary. A new root is also valid for the names in permit, each
// of which is a CIDR or a domain including its subdomains. An existing root keeps its constraints. Two
// processes that open the same directory concurrently get the same root.
func Open(dir string, permit ...string) (*Authority, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, fmt.Errorf("open development CA: %w", err)
	}

	path := filepath.Join(dir, rootFile)
	data, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		data, err = create(path, permit)
	}
	if err != nil {
		return nil, fmt.Errorf("open development CA: %w", err)
	}

	a, err := parse(dir, data)
	if err != nil {
		return nil, fmt.Errorf("open development CA %s: %w", path, err)
	}

	if err := atomicfile.Write(a.CertFile(), a.CertPEM(), 0o644); err != nil {
		return nil, fmt.Errorf("open development CA: %w", err)
	}
	return a, nil
}

// CertPEM returns the PEM-encoded root certificate.
func (a *Authority) CertPEM() []byte {
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: a.cert.Raw})
}

// CertFile returns the path of the PEM-encoded root certificate.
func (a *Authority) CertFile() string { return filepath.Join(a.dir, certFile) }

// Pool returns a certificate pool that contains only the root.
func (a *Authority) Pool() *x509.CertPool { return a.pool.Clone() }

// Leaf issues a server certificate for hosts, which may be DNS names, wildcards or IP addresses. List every
// host that a browser will visit, because Chrome does not match wildcards directly under a top-level name
// such as localhost. Leaf returns Invalid for a name outside the root's constraints.
func (a *Authority) Leaf(hosts ...string) (tls.Certificate, error) {
	if len(hosts) == 0 {
		return tls.Certificate{}, fault.New(fault.Invalid, "issue development certificate: no host was given")
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("issue development certificate: %w", err)
	}

	now := time.Now()
	template := &x509.Certificate{
		SerialNumber: serial(),
		Subject:      pkix.Name{CommonName: hosts[0], Organization: []string{"iapmesh development"}},
		NotBefore:    now.Add(-backdate),
		NotAfter:     minTime(now.Add(leafLife), a.cert.NotAfter),
		KeyUsage:     x509.KeyUsageDigitalSignature,
		ExtKeyUsage:  []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}

	for _, host := range hosts {
		if ip := net.ParseIP(host); ip != nil {
			template.IPAddresses = append(template.IPAddresses, ip)
		} else {
			template.DNSNames = append(template.DNSNames, strings.ToLower(host))
		}
	}

	der, err := x509.CreateCertificate(rand.Reader, template, a.cert, key.Public(), fullWidthSigner{a.key})
	if err != nil {
		return tls.Certificate{}, fault.New(fault.Invalid, "issue development certificate for %q: %w", hosts, err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return tls.Certificate{}, fault.New(fault.Invalid, "issue development certificate for %q: %w", hosts, err)
	}

	// Verify the certificate as a client would, including name constraints, so that a mistake is reported here
	// rather than in a later handshake.
	if _, err := leaf.Verify(x509.VerifyOptions{Roots: a.pool, CurrentTime: now}); err != nil {
		return tls.Certificate{}, fault.New(fault.Invalid, "issue development certificate for %q: %w", hosts, err)
	}
	return tls.Certificate{Certificate: [][]byte{der, a.cert.Raw}, PrivateKey: key, Leaf: leaf}, nil
}

// WriteLeaf issues a certificate like Leaf and writes it to name.pem and name-key.pem (mode 0600) in dir,
// replacing any existing files.
func (a *Authority) WriteLeaf(dir, name string, hosts ...string) (cert, key string, err error) {
	leaf, err := a.Leaf(hosts...)
	if err != nil {
		return "", "", err
	}

	der, err := x509.MarshalPKCS8PrivateKey(leaf.PrivateKey)
	if err != nil {
		return "", "", fmt.Errorf("write development certificate %s: %w", name, err)
	}

	var chain bytes.Buffer
	for _, c := range leaf.Certificate {
		if err := pem.Encode(&chain, &pem.Block{Type: "CERTIFICATE", Bytes: c}); err != nil {
			return "", "", fmt.Errorf("write development certificate %s: %w", name, err)
		}
	}

	cert, key = filepath.Join(dir, name+".pem"), filepath.Join(dir, name+"-key.pem")
	err = errors.Join(
		atomicfile.Write(key, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}), 0o600),
		atomicfile.Write(cert, chain.Bytes(), 0o644),
	)
	if err != nil {
		return "", "", fmt.Errorf("write development certificate %s: %w", name, err)
	}
	return cert, key, nil
}

// parse parses the root's file. It rejects a root that expires within a day.
func parse(dir string, data []byte) (*Authority, error) {
	pair, err := tls.X509KeyPair(data, data)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%w", err)
	}
	key, ok := pair.PrivateKey.(*ecdsa.PrivateKey)
	if !ok || !pair.Leaf.IsCA {
		return nil, fault.New(fault.Invalid, "not an ECDSA certificate authority")
	}
	if time.Now().Add(24 * time.Hour).After(pair.Leaf.NotAfter) {
		return nil, fault.New(fault.Invalid, "it expires on %s: delete the file and start again",
			pair.Leaf.NotAfter.Format(time.DateOnly))
	}
	a := &Authority{dir: dir, cert: pair.Leaf, key: key, pool: x509.NewCertPool()}
	a.pool.AddCert(a.cert)
	return a, nil
}

func serial() *big.Int {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never returns an error (crypto/rand)
	b[0] &= 0x7f           // positive, at most 20 octets (RFC 5280 §4.1.2.2)
	b[0] |= 0x40
	return new(big.Int).SetBytes(b[:])
}

func minTime(a, b time.Time) time.Time {
	if a.Before(b) {
		return a
	}
	return b
}
