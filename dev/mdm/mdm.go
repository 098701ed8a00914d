// Package mdm simulates the CA of a mobile device management (MDM) system, for tests and the development
// mesh. It issues device certificates and signs revocation lists. It keeps no state and does no I/O.
package mdm

import (
	"cmp"
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"encoding/pem"
	"fmt"
	"math/big"
	"time"
)

// CA is a self-signed certificate with its key.
type CA struct {
	certificate *x509.Certificate
	key         crypto.Signer
	keyPEM      []byte
}

// New creates a CA with the given common name, valid for ten years.
func New(name string) (*CA, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate key for CA %s: %w", name, err)
	}

	now := time.Now()
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: name}, NotBefore: now.Add(-24 * time.Hour), NotAfter: now.AddDate(10, 0, 0),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageCRLSign,
	}

	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		return nil, fmt.Errorf("create certificate for CA %s: %w", name, err)
	}

	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fmt.Errorf("encode key for CA %s: %w", name, err)
	}
	return Load(encode("CERTIFICATE", der), encode("PRIVATE KEY", keyDER))
}

// Load loads a CA from the output of PEM and KeyPEM.
func Load(certPEM, keyPEM []byte) (*CA, error) {
	pair, err := tls.X509KeyPair(certPEM, keyPEM)
	if err != nil {
		return nil, fmt.Errorf("load device CA: %w", err)
	}
	key, _ := pair.PrivateKey.(crypto.Signer) // every key that crypto/tls parses is a Signer
	return &CA{certificate: pair.Leaf, key: key, keyPEM: keyPEM}, nil
}

// PEM returns the CA certificate, for the ca field of a DeviceAuthority.
func (c *CA) PEM() string { return string(encode("CERTIFICATE", c.certificate.Raw)) }

// KeyPEM returns the PEM-encoded private key.
func (c *CA) KeyPEM() string { return string(c.keyPEM) }

// Issue creates a key and certificate for a device. Zero fields in the template default to a random serial
// number, validity from an hour ago until a year from now, clientAuth and digitalSignature. To omit the
// extended key usage, pass an empty, non-nil list.
func (c *CA) Issue(template x509.Certificate) (tls.Certificate, error) {
	now := time.Now()
	template.NotBefore = cmp.Or(template.NotBefore, now.Add(-time.Hour))
	template.NotAfter = cmp.Or(template.NotAfter, now.AddDate(1, 0, 0))
	template.KeyUsage = cmp.Or(template.KeyUsage, x509.KeyUsageDigitalSignature)
	if template.ExtKeyUsage == nil {
		template.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("generate device key: %w", err)
	}

	der, err := x509.CreateCertificate(rand.Reader, &template, c.certificate, key.Public(), c.key)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("issue device certificate: %w", err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		return tls.Certificate{}, fmt.Errorf("read device certificate: %w", err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}, nil
}

// CRL returns a signed, DER-encoded revocation list with the given serial numbers.
func (c *CA) CRL(number int64, thisUpdate, nextUpdate time.Time, serials ...*big.Int) ([]byte, error) {
	list := x509.RevocationList{Number: big.NewInt(number), ThisUpdate: thisUpdate, NextUpdate: nextUpdate}
	for _, serial := range serials {
		list.RevokedCertificateEntries = append(list.RevokedCertificateEntries,
			x509.RevocationListEntry{SerialNumber: serial, RevocationTime: thisUpdate})
	}
	return c.SignCRL(list)
}

// SignCRL signs an arbitrary revocation list, such as one with extensions, and returns it in DER.
func (c *CA) SignCRL(list x509.RevocationList) ([]byte, error) {
	der, err := x509.CreateRevocationList(rand.Reader, &list, c.certificate, c.key)
	if err != nil {
		return nil, fmt.Errorf("sign a revocation list: %w", err)
	}
	return der, nil
}

// DeltaCRLIndicator returns the extension that marks a list as a delta CRL (RFC 5280, section 5.2.4).
func DeltaCRLIndicator(base int64) pkix.Extension {
	value, _ := asn1.Marshal(base) // cannot fail for an integer
	return pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 27}, Critical: true, Value: value}
}

// IssuingDistributionPoint returns the extension that limits the scope of a CRL (RFC 5280, section 5.2.5).
func IssuingDistributionPoint(urls ...string) pkix.Extension {
	value, _ := asn1.Marshal(distributionPointOf(urls)) // cannot fail for this type
	return pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 28}, Critical: true, Value: value}
}

// FreshestCRL returns the extension that points from a CRL or certificate to a delta CRL (RFC 5280, section
// 5.2.6).
func FreshestCRL(urls ...string) pkix.Extension {
	value, _ := asn1.Marshal([]distributionPoint{distributionPointOf(urls)}) // cannot fail for this type
	return pkix.Extension{Id: asn1.ObjectIdentifier{2, 5, 29, 46}, Value: value}
}

type distributionPoint struct {
	Name struct {
		Full []asn1.RawValue `asn1:"tag:0"`
	} `asn1:"tag:0"`
}

func distributionPointOf(urls []string) (p distributionPoint) {
	for _, url := range urls {
		p.Name.Full = append(p.Name.Full,
			asn1.RawValue{Class: asn1.ClassContextSpecific, Tag: 6, Bytes: []byte(url)})
	}
	return p
}

func encode(kind string, der []byte) []byte {
	return pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
}
