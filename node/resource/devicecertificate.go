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

// DeviceOf returns the device that a certificate names. The caller has seen the proof of its key. Only a CA
// of a DeviceAuthority counts as its issuer: none of the system's, and none that the client has sent along.
// It does not look at revocations. The error is Denied.
func (c *Configuration) DeviceOf(leaf *x509.Certificate, now time.Time) (*identity.Device, error) {
	refuse := func(why error) (*identity.Device, error) {
		return nil, fault.New(fault.Denied, "certificate %.100q: %w", leaf.Subject, why)
	}
	switch {
	case leaf.IsCA:
		return refuse(fault.New(fault.Denied, "it is that of a CA"))
	case !slices.Contains(leaf.ExtKeyUsage, x509.ExtKeyUsageClientAuth): // Verify would accept one without any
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

// idOf is empty if the certificate lacks the part that names its device.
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
			if uri.Scheme != "tag" { // by one of these, Intune names the user
				return uri.String()
			}
		}
		return ""
	}
	return leaf.Subject.CommonName
}
