package resource

import (
	"bytes"
	"cmp"
	"crypto/x509"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
)

// DeviceOf verifies a certificate and returns the device that it identifies. The caller must have verified
// that the client holds the private key. Only a DeviceAuthority's CA is accepted as the issuer, not a system
// root or a certificate sent by the client. DeviceOf does not check revocation. All errors are Denied.
func (c *Configuration) DeviceOf(leaf *x509.Certificate, now time.Time) (*identity.Device, error) {
	refuse := func(why error) (*identity.Device, error) {
		return nil, fault.New(fault.Denied, "certificate %.100q: %w", leaf.Subject, why)
	}
	switch {
	case leaf.IsCA:
		return refuse(fault.New(fault.Denied, "it is that of a CA"))
	// Verify accepts a certificate without any usage.
	case !slices.Contains(leaf.ExtKeyUsage, x509.ExtKeyUsageClientAuth):
		return refuse(fault.New(fault.Denied, "it lacks the extended key usage clientAuth"))
	}

	why := fault.New(fault.Denied, "no DeviceAuthority has its issuer %.100q", leaf.Issuer)
	for _, ca := range c.DeviceCAs {
		if !bytes.Equal(leaf.RawIssuer, ca.Certificate.RawSubject) {
			continue
		}
		roots := x509.NewCertPool()
		roots.AddCert(ca.Certificate)
		_, why = leaf.Verify(x509.VerifyOptions{Roots: roots, CurrentTime: now,
			KeyUsages: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}})
		if why != nil {
			continue
		}

		d := &identity.Device{Authority: ca.Authority.Name, ID: ca.Authority.idOf(leaf), CA: ca.Fingerprint,
			Serial: leaf.SerialNumber.Text(16), Until: leaf.NotAfter}
		if d.ID == "" {
			hint := ""
			if len(leaf.DNSNames) > 0 {
				hint = ". To use its DNS name, set id: " + DeviceByDNSName
			}
			return refuse(fault.New(fault.Denied,
				"it has no %s, which DeviceAuthority/%s takes as the device's id%s",
				cmp.Or(ca.Authority.ID, DeviceByCommonName), d.Authority, hint))
		}

		if ca.Certificate.NotAfter.Before(d.Until) {
			d.Until = ca.Certificate.NotAfter
		}
		if err := d.Validate(); err != nil {
			return refuse(err)
		}
		return d, nil
	}
	return refuse(why)
}

// idOf returns the device ID in leaf, or "" if the certificate lacks the configured field.
func (a *DeviceAuthority) idOf(leaf *x509.Certificate) string {
	switch a.ID {
	case DeviceBySerial:
		return leaf.SerialNumber.Text(16)
	case DeviceByDNSName:
		if len(leaf.DNSNames) == 0 {
			return ""
		}
		return leaf.DNSNames[0]
	case DeviceByURI:
		for _, uri := range leaf.URIs {
			if uri.Scheme != "tag" { // Intune uses a tag URI to identify the user
				return uri.String()
			}
		}
		return ""
	}
	return leaf.Subject.CommonName
}
