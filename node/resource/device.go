package resource

import (
	"crypto/sha256"
	"crypto/x509"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
)

// DeviceAuthority is the CA with which an MDM issues certificates to managed devices. Rules refer to it in
// their devices field.
type DeviceAuthority struct {
	Kind string `json:"kind" yaml:"kind"`
	Name string `json:"name" yaml:"name"`
	// CA holds the CA certificates in PEM. Only certificates issued directly by one of them are accepted, not
	// certificates from a subordinate CA.
	CA string `json:"ca" yaml:"ca"`
	// ID selects the certificate field that identifies the device. The default is DeviceByCommonName.
	ID string `json:"id,omitempty" yaml:"id"`
	// CRLURL lists the URLs of the revocation lists: one for each issuing CA, and optionally their delta CRLs.
	// If empty, no revocation list is checked.
	CRLURL []string `json:"crl_url,omitempty" yaml:"crl_url,filled,one"`
}

// Values of DeviceAuthority.ID.
const (
	DeviceByCommonName = "common_name"
	DeviceByURI        = "san_uri"
	DeviceByDNSName    = "san_dns"
	DeviceBySerial     = "serial"
)

// maxDeviceCAs limits the number of CA certificates, and of revocation lists, per authority.
const maxDeviceCAs = 8

// DeviceCA is one certificate of a DeviceAuthority.
type DeviceCA struct {
	Authority   *DeviceAuthority
	Certificate *x509.Certificate
	// Fingerprint is compared with identity.Device.CA. It does not change when the CA renews its certificate
	// with the same key.
	Fingerprint string
}

// Ref returns the authority's kind and name.
func (a *DeviceAuthority) Ref() Ref { return Ref{"DeviceAuthority", a.Name} }

func (a *DeviceAuthority) setSource(string, int) {}

func (a *DeviceAuthority) validate() error {
	var p problems
	_, err := a.CAs()
	p.oneOf("id", a.ID, DeviceByCommonName, DeviceByURI, DeviceByDNSName, DeviceBySerial)
	if len(a.CRLURL) > maxDeviceCAs {
		p.at("crl_url", ": too many URLs (%d; the limit is %d)", len(a.CRLURL), maxDeviceCAs)
	}
	for _, at := range a.CRLURL {
		u, err := url.Parse(at)
		if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Hostname() == "" || u.User != nil {
			p.at("crl_url",
				": expected an http or https URL without a user, such as http://pki.example.com/laptops.crl")
		}
	}
	return errors.Join(validHead(a.Ref(), a.Kind), err, errors.Join(p...))
}

// CAs parses the CA certificates. It fails rather than skip a corrupt certificate, which would silently lock
// devices out.
func (a *DeviceAuthority) CAs() ([]DeviceCA, error) {
	var out []DeviceCA
	for _, block := range pemtext.Blocks([]byte(a.CA)) {
		if block.Type != "CERTIFICATE" {
			return nil, diag.FieldError("ca", ": %w",
				pemtext.Expected(fmt.Sprintf("contains a %.40q: only certificates are allowed", block.Type)))
		}
		c, err := pemtext.ParseCertificate(block.Bytes)
		if err != nil {
			return nil, diag.FieldError("ca", ": certificate %d: %w", len(out)+1, err)
		}
		if !c.IsCA {
			return nil, diag.FieldError("ca", ": %.100q is not a CA: use the certificate of its issuer, %.100q",
				c.Subject, c.Issuer)
		}
		sum := sha256.Sum256(c.RawSubjectPublicKeyInfo)
		out = append(out, DeviceCA{Authority: a, Certificate: c, Fingerprint: hex.EncodeToString(sum[:])})
	}

	switch n := strings.Count(a.CA, "-----BEGIN"); {
	case strings.TrimSpace(a.CA) == "":
		return nil, diag.FieldError("ca", ": is required: specify the CA that issues the device certificates")
	case len(out) == 0:
		return nil, diag.FieldError("ca", ": %w", pemtext.NoCertificate([]byte(a.CA)))
	case n != len(out):
		return nil, diag.FieldError("ca", ": only %d of its %d certificates can be read", len(out), n)
	case n > maxDeviceCAs:
		return nil, diag.FieldError("ca", ": too many certificates (%d; the limit is %d)", n, maxDeviceCAs)
	}
	return out, nil
}

// DeviceCAOf returns the CA that issued a device's certificate, or nil if the device's authority no longer
// lists that CA.
func (c *Configuration) DeviceCAOf(d *identity.Device) *DeviceCA {
	i := slices.IndexFunc(c.DeviceCAs, func(ca DeviceCA) bool {
		return ca.Fingerprint == d.CA && ca.Authority.Name == d.Authority
	})
	if i < 0 {
		return nil
	}
	return &c.DeviceCAs[i]
}

// DeviceHost returns the host name in DeviceURL, or "" if there is none. The receiver may be nil.
func (s *Settings) DeviceHost() string {
	if s == nil || s.DeviceURL == "" {
		return ""
	}
	u, err := url.Parse(s.DeviceURL)
	if err != nil {
		return ""
	}
	return u.Hostname()
}

func (s *Settings) validateDeviceURL() error {
	if s.DeviceURL == "" {
		return nil
	}
	host := s.DeviceHost()
	if !validOrigin(s.DeviceURL) || validHost(host) != nil || strings.HasPrefix(host, "*") {
		return diag.FieldError("device_url", " %.200q: must have the form https://HOST or https://HOST:PORT, "+
			"in lower case", s.DeviceURL)
	}
	u, _ := url.Parse(s.DeviceURL) // already checked by validOrigin
	if s.ForSignIn(host) && (u.Port() == "" || u.Port() == "443") {
		return diag.FieldError("device_url", " %.200q: users sign in at this address: use a separate port "+
			"or host that points to the proxies' listen.device", s.DeviceURL)
	}
	return nil
}

// noteDevices fills in DeviceCAs, and validates the references in device authorities and rules.
func (c *Configuration) noteDevices() (errs []error) {
	authorities := slices.Sorted(maps.Keys(c.DeviceAuthorities))
	owner := map[string]string{} // fingerprint → authority
	for _, name := range authorities {
		cas, _ := c.DeviceAuthorities[name].CAs() // already checked by validate
		for _, ca := range cas {
			if other := owner[ca.Fingerprint]; other != "" && other != name {
				errs = append(errs, Ref{"DeviceAuthority", name}.errorf(fault.Invalid,
					"ca: DeviceAuthority/%s also has %.100q: a device can belong to only one authority", other,
					ca.Certificate.Subject))
			}
			owner[ca.Fingerprint] = name
		}
		c.DeviceCAs = append(c.DeviceCAs, cas...)
		if c.Settings.DeviceHost() == "" {
			errs = append(errs, Ref{"DeviceAuthority", name}.errorf(fault.NotFound,
				"add device_url to Settings: browsers present their certificates at that URL"))
		}
	}

	host := c.Settings.DeviceHost()
	for _, r := range c.Routes {
		if slices.Contains(r.Hosts, host) && !c.Settings.ForSignIn(host) {
			errs = append(errs, r.Ref().errorf(fault.Invalid,
				"host %s is reserved for device_url and cannot be used by a route", host))
		}
		for i, item := range r.Allow {
			for _, name := range item.Devices {
				if c.DeviceAuthorities[name] == nil {
					errs = append(errs, r.Ref().errorf(fault.NotFound,
						"allow[%d].devices: %w", i, noSuch("DeviceAuthority", name, c.DeviceAuthorities)))
				}
			}
		}
	}
	return errs
}
