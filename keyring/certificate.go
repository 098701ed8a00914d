package keyring

import (
	"cmp"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"net/url"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// MaxCSR is the maximum size of a certificate request in bytes. A request for an Ed25519 key is about 200
// bytes.
const MaxCSR = 4 << 10

// ParseCSR parses a DER-encoded PKCS #10 request for an Ed25519 key and verifies that it is signed by that
// key. Only the request's public key is used, because the mesh assigns all names. All errors are Invalid.
func ParseCSR(der []byte) (*x509.CertificateRequest, error) {
	if len(der) == 0 || len(der) > MaxCSR {
		return nil, fault.New(fault.Invalid, "certificate request: it has %d bytes, must have 1 to %d", len(der),
			MaxCSR)
	}
	csr, err := x509.ParseCertificateRequest(der)
	if err != nil {
		return nil, fault.New(fault.Invalid, "certificate request: %w", err)
	}
	if _, err := csrKey(csr); err != nil {
		return nil, err
	}
	if err := csr.CheckSignature(); err != nil {
		return nil, fault.New(fault.Invalid, "certificate request: not signed by its own key: %w", err)
	}
	return csr, nil
}

func csrKey(csr *x509.CertificateRequest) (ed25519.PublicKey, error) {
	if csr == nil {
		return nil, fault.New(fault.Invalid, "certificate request is missing")
	}
	pub, ok := csr.PublicKey.(ed25519.PublicKey)
	if !ok || csr.SignatureAlgorithm != x509.PureEd25519 {
		return nil, fault.New(fault.Invalid, "certificate request: its key is %v, must be Ed25519",
			csr.PublicKeyAlgorithm)
	}
	return pub, validPublicKey("certificate request", pub)
}

// NewCSR creates a DER-encoded certificate request for key.
func NewCSR(key ed25519.PrivateKey) ([]byte, error) {
	if len(key) != ed25519.PrivateKeySize {
		return nil, fault.New(fault.Invalid, "certificate request: %d bytes are not an Ed25519 private key",
			len(key))
	}
	der, err := x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{}, key)
	if err != nil {
		return nil, fault.New(fault.Internal, "certificate request: %w", err)
	}
	return der, nil
}

// ControlName is the DNS name that the certificates of all control nodes share, so that a standard TLS client
// can verify a control node without knowing its ID. Nodes and the CLI ignore DNS names and use [ParseID].
const ControlName = "control.iapmesh.internal"

// NodeTemplate specifies the contents of a node certificate.
type NodeTemplate struct {
	TrustDomain string
	Region      string
	NodeID      string // also used as the first DNS name, so that a TLS client can verify this node
	Control     bool   // whether to add ControlName to the DNS names
	Now         time.Time
	ValidSince  time.Time // optional earlier start of validity; defaults to Now
}

// IssueNode issues a node certificate for the public key in csr. The certificate is valid for 24 hours,
// backdated by 5 minutes, and usable for both client and server authentication. authority must be active or
// prepared; a retired CA cannot issue certificates.
func IssueNode(
	authority Authority, caKey ed25519.PrivateKey, csr *x509.CertificateRequest, t NodeTemplate,
) (*x509.Certificate, error) {
	if t.NodeID == ControlName {
		return nil, fault.New(fault.Invalid, "node id %s is reserved", t.NodeID)
	}

	id := ID{TrustDomain: t.TrustDomain, Kind: KindNode, Region: t.Region, Node: t.NodeID}
	dnsNames := []string{t.NodeID}
	if t.Control {
		id.Kind = KindControl
		dnsNames = append(dnsNames, ControlName)
	}

	since := t.Now
	if !t.ValidSince.IsZero() {
		since = earlier(since, t.ValidSince)
	}
	return issue(authority, caKey, csr, id, &x509.Certificate{
		Subject:     pkix.Name{CommonName: t.NodeID},
		DNSNames:    dnsNames,
		NotBefore:   since.Add(-BackDate),
		NotAfter:    t.Now.Add(NodeCertLife),
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth, x509.ExtKeyUsageServerAuth},
	})
}

// AdminTemplate specifies the contents of an administrator certificate.
type AdminTemplate struct {
	TrustDomain string
	Name        string
	Now         time.Time
	NotAfter    time.Time // defaults to Now plus AdminLife
}

// IssueAdmin issues an administrator certificate. It is valid for 90 days by default, and only for client
// authentication.
func IssueAdmin(
	authority Authority, caKey ed25519.PrivateKey, csr *x509.CertificateRequest, t AdminTemplate,
) (*x509.Certificate, error) {
	// OpenSSL matches host names against the common name of a certificate without DNS names. The key usage
	// already rules out a server, but not every client checks it.
	commonName := t.Name
	if commonName == ControlName {
		commonName = "admin/" + t.Name
	}

	return issue(authority, caKey, csr, ID{TrustDomain: t.TrustDomain, Kind: KindAdmin, Name: t.Name},
		&x509.Certificate{
			Subject:     pkix.Name{CommonName: commonName},
			NotBefore:   t.Now.Add(-BackDate),
			NotAfter:    cmp.Or(t.NotAfter, t.Now.Add(AdminLife)),
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
		})
}

func issue(
	a Authority, caKey ed25519.PrivateKey, csr *x509.CertificateRequest, id ID, c *x509.Certificate,
) (*x509.Certificate, error) {
	if err := checkAuthority(a, caKey); err != nil {
		return nil, err
	}
	if a.State == AuthorityRetired {
		return nil, fault.New(fault.Invalid, "CA %s is retired", a.Serial)
	}

	pub, err := csrKey(csr)
	if err != nil {
		return nil, err
	}
	if pub.Equal(caKey.Public()) {
		return nil, fault.New(fault.Invalid, "certificate request: it is for the CA's own key")
	}

	uri, err := id.URI()
	if err != nil {
		return nil, err
	}
	if own := a.Certificate.URIs; len(own) != 1 || own[0].Host != uri.Host {
		return nil, fault.New(fault.Invalid, "trust domain %s does not match CA %s", id.TrustDomain, a.Serial)
	}

	if c.SerialNumber, err = newSerial(rand.Reader); err != nil {
		return nil, err
	}
	c.URIs = []*url.URL{uri}
	c.KeyUsage = x509.KeyUsageDigitalSignature
	c.BasicConstraintsValid = true
	c.NotAfter = earlier(c.NotAfter, a.Certificate.NotAfter)
	return sign(c, a.Certificate, pub, caKey)
}
