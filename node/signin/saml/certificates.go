package saml

import (
	"crypto/x509"
	"encoding/base64"
)

// SigningCertificates returns the certificates whose keys verify the provider's responses. It omits
// certificates that are so malformed that only their key could be read.
func (p *Provider) SigningCertificates() (out []*x509.Certificate) {
	for _, role := range p.entity.IDPSSODescriptors {
		for _, key := range role.KeyDescriptors {
			der, err := base64.StdEncoding.DecodeString(key.KeyInfo.X509Data.X509Certificates[0].Data)
			if err != nil {
				continue
			}
			c, err := x509.ParseCertificate(der)
			if err == nil && !c.NotAfter.IsZero() { // see usableCertificate
				out = append(out, c)
			}
		}
	}
	return out
}
