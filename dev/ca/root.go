package ca

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/hex"
	"encoding/pem"
	"errors"
	"io/fs"
	"net"
	"os"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// create generates a root and stores it at path. If another process created one first, it returns that root
// instead.
func create(path string, permit []string) ([]byte, error) {
	data, err := newRoot(permit)
	if err != nil {
		return nil, err
	}
	if err := atomicfile.WriteNew(path, data, 0o600); errors.Is(err, fs.ErrExist) {
		return os.ReadFile(path)
	} else if err != nil {
		return nil, err
	}
	return data, nil
}

func newRoot(permit []string) ([]byte, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}

	now, number := time.Now(), serial()
	template := &x509.Certificate{
		SerialNumber: number,
		// Include part of the serial number, to distinguish the roots of several data directories in one trust
		// store.
		Subject: pkix.Name{
			CommonName:   "iapmesh development CA " + hex.EncodeToString(number.Bytes()[:4]),
			Organization: []string{"iapmesh development"},
		},
		NotBefore:             now.Add(-backdate),
		NotAfter:              now.Add(rootLife),
		IsCA:                  true,
		BasicConstraintsValid: true,
		MaxPathLenZero:        true,
		KeyUsage:              x509.KeyUsageCertSign | x509.KeyUsageCRLSign,

		PermittedDNSDomainsCritical: true,
		PermittedDNSDomains:         []string{"localhost"},
		PermittedIPRanges: []*net.IPNet{
			{IP: net.IPv4(127, 0, 0, 0).To4(), Mask: net.CIDRMask(8, 32)},
			{IP: net.IPv6loopback, Mask: net.CIDRMask(128, 128)},
		},
	}

	for _, p := range permit {
		if _, network, err := net.ParseCIDR(p); err == nil {
			template.PermittedIPRanges = append(template.PermittedIPRanges, network)
		} else if domain := strings.Trim(p, "."); domain != "" && !strings.ContainsAny(domain, "/*: ") {
			template.PermittedDNSDomains = append(template.PermittedDNSDomains, domain)
		} else {
			return nil, fault.New(fault.Invalid, "permit %q: must be a domain or a CIDR", p)
		}
	}

	cert, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), fullWidthSigner{key})
	if err != nil {
		return nil, err
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}

	var out bytes.Buffer
	err = errors.Join(
		pem.Encode(&out, &pem.Block{Type: "CERTIFICATE", Bytes: cert}),
		pem.Encode(&out, &pem.Block{Type: "PRIVATE KEY", Bytes: der}),
	)
	return out.Bytes(), err
}
