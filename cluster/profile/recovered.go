package profile

import (
	"bytes"
	"crypto/x509"
	"slices"
)

// UseRecovered updates p with the certificate and CAs of a mesh that was restored or recovered offline. The
// profile keeps its other CAs, which surviving aggregators may present if the restore is repeated.
func UseRecovered(p *Profile, certificate []byte, roots [][]byte) {
	all := slices.Clone(roots)
	for _, root := range p.RootCertificates() {
		if !slices.ContainsFunc(all, isCertificate(root)) {
			all = append(all, root.Raw)
		}
	}

	p.Certificate, p.Roots = CertificatePEM(certificate), CertificatePEM(all...)
}

func isCertificate(c *x509.Certificate) func(der []byte) bool {
	return func(der []byte) bool { return bytes.Equal(der, c.Raw) }
}

// KeepRecovered saves the certificate, CAs and control nodes of p to the profile file identified by ref. The
// file keeps its owner, because a recovery usually runs under sudo.
func KeepRecovered(p *Profile, ref string) error {
	return p.update(ref, func(stored *Profile, _ bool) {
		stored.Certificate, stored.Roots, stored.Revoked = p.Certificate, p.Roots, p.Revoked
		stored.ControlNodes, stored.Learned = p.ControlNodes, p.Learned
	})
}
