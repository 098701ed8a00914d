package setup

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// SelfSigned is a value for Console.CertFile that makes setup generate the certificate. The console cannot
// use the mesh's ACME certificates, because every proxy has their keys (docs/decisions/0048).
const SelfSigned = "self-signed"

const selfSignedYears = 2

// ConsoleCertificate returns the paths from which the node reads the console's certificate and key.
func (p *Plan) ConsoleCertificate() (cert, key string) {
	return filepath.Join(p.ConfigDir, "console.crt"), filepath.Join(p.ConfigDir, "console.key")
}

// proxyCertificate returns the applications' certificate, or nil if there is no certificate file.
func (p *Plan) proxyCertificate() *x509.Certificate {
	if p.CertFile == "" || p.CertFile == ACME {
		return nil
	}
	chain, err := readChain(p.CertFile)
	if err != nil { // an earlier question has checked the file
		return nil
	}
	return chain[0]
}

// proxiesCover reports whether the certificate that all proxies share is valid for host.
func (p *Plan) proxiesCover(host string) bool {
	leaf := p.proxyCertificate()
	return leaf != nil && leaf.VerifyHostname(host) == nil
}

// checkConsoleCertificate checks the console's certificate. It is also used for joining nodes, which do not
// know the console's host name.
func (in *Interview) checkConsoleCertificate(context.Context) (string, error) {
	p, c := in.plan, &in.plan.Console
	switch {
	case c.CertFile == ACME:
		return "", errors.New("the console cannot use the mesh's ACME certificates, because every proxy has " +
			"their keys")
	case c.CertFile == SelfSigned && c.Host == "":
		return "", errors.New("only the first node generates a certificate: copy its console.crt and console.key")
	case c.CertFile == SelfSigned && c.KeyFile != "":
		return "", errors.New("specify the certificate that belongs to --console-key")
	case c.CertFile == SelfSigned:
		return "", nil
	}

	chain, err := readChain(c.CertFile)
	if err != nil {
		return "", err
	}
	leaf, shared := chain[0], p.proxyCertificate()
	if shared != nil && bytes.Equal(shared.RawSubjectPublicKeyInfo, leaf.RawSubjectPublicKeyInfo) {
		return "", fmt.Errorf("%s has the applications' key, which every proxy holds: the console needs its own",
			c.CertFile)
	}
	if err := leaf.VerifyHostname(c.Host); c.Host != "" && err != nil {
		return "", refusedError{fmt.Errorf("browsers will refuse %s: %w", c.CertFile, err)}
	}

	until, err := checkValidity(c.CertFile, chain)
	if err == nil && !bytes.Equal(leaf.RawIssuer, leaf.RawSubject) { // a self-signed certificate has no chain
		in.checkTrust(c.CertFile, chain)
	}

	found := "the certificate is valid for " + joined(leaf.DNSNames) + " until " + until
	if c.Host == "" {
		found += "; make sure that this covers the console's host name"
	}
	return found, err
}

func (in *Interview) checkConsoleKey(context.Context) (string, error) {
	return checkKeyPair(in.plan.Console.CertFile, in.plan.Console.KeyFile)
}

// consoleFiles returns the console's certificate and key files, which are either copied or generated.
func (p *Plan) consoleFiles(o owner) ([]file, error) {
	c := &p.Console
	if !c.Enabled {
		return nil, nil
	}
	certPath, keyPath := p.ConsoleCertificate()
	if c.CertFile != SelfSigned {
		return copyFiles(o, fileCopy{c.CertFile, certPath}, fileCopy{c.KeyFile, keyPath})
	}

	for _, path := range []string{certPath, keyPath} {
		if _, err := os.Lstat(path); err == nil {
			return nil, fault.New(fault.Conflict, "%s already exists, and setup does not overwrite files: use this "+
				"file, or move it", path)
		}
	}
	cert, key, err := selfSign(c.Host)
	if err != nil {
		return nil, fmt.Errorf("generate the console's certificate: %w", err)
	}

	c.Fingerprint = fmt.Sprintf("%x", sha256.Sum256(cert))
	return []file{
		{path: certPath, content: pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: cert}), forNode: true},
		{path: keyPath, content: pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key}), forNode: true},
	}, nil
}

// selfSign returns a self-signed certificate and its key in DER format. The certificate is not a CA, so
// trusting it affects only this host.
func selfSign(host string) (cert, key []byte, err error) {
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, nil, err
	}

	now := time.Now()
	template := &x509.Certificate{
		Subject: pkix.Name{CommonName: "iapmesh console"}, DNSNames: []string{host},
		NotBefore: now.Add(-time.Hour), NotAfter: now.AddDate(selfSignedYears, 0, 0),
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
		BasicConstraintsValid: true,
	}
	cert, err = x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	if err != nil {
		return nil, nil, err
	}

	key, err = x509.MarshalPKCS8PrivateKey(private)
	return cert, key, err
}
