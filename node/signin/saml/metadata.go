package saml

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/rand"
	"crypto/rsa"
	"crypto/x509"
	"encoding/asn1"
	"encoding/base64"
	"encoding/xml"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/crewjam/saml"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/lazy"
)

const (
	metadataSpace = "urn:oasis:names:tc:SAML:2.0:metadata"
	byteOrderMark = "\ufeff"
)

// entity holds the parts of an EntityDescriptor that the mesh uses. All values are strings, so that one
// malformed value cannot prevent parsing the rest of the document.
type entity struct {
	ID         string `xml:"entityID,attr"`
	ValidUntil string `xml:"validUntil,attr"`
	Roles      []role `xml:"urn:oasis:names:tc:SAML:2.0:metadata IDPSSODescriptor"`
}

type role struct {
	ValidUntil string `xml:"validUntil,attr"`
	Keys       []struct {
		Use          string   `xml:"use,attr"`
		Certificates []string `xml:"KeyInfo>X509Data>X509Certificate"`
	} `xml:"KeyDescriptor"`
	Formats []string   `xml:"NameIDFormat"`
	SignIn  []endpoint `xml:"SingleSignOnService"`
	SignOut []endpoint `xml:"SingleLogoutService"`
}

type endpoint struct {
	Binding          string `xml:"Binding,attr"`
	Location         string `xml:"Location,attr"`
	ResponseLocation string `xml:"ResponseLocation,attr"`
}

func (e endpoint) forBrowsers() bool {
	binding := strings.TrimSpace(e.Binding)
	return binding == saml.HTTPRedirectBinding || binding == saml.HTTPPostBinding
}

func (e entity) speaksSAML2() bool {
	return slices.ContainsFunc(e.Roles, func(r role) bool {
		return slices.ContainsFunc(r.SignIn, endpoint.forBrowsers)
	})
}

// declaration matches the XML declaration, which is removed because encoding/xml rejects any encoding other
// than UTF-8 and any version other than 1.0.
var declaration = lazy.MustCompile(`<\?xml\s[^>]*\?>`) // never modified

func readEntities(body []byte) (all []entity, err error) {
	// The declaration becomes wrong when a file is pasted into a resource, so only a BOM selects UTF-16. Other
	// encodings keep their certificates and URLs, which are ASCII. These decoders never fail.
	body, _, _ = transform.Bytes(unicode.BOMOverride(unicode.UTF8.NewDecoder()), body)

	for d := xml.NewDecoder(bytes.NewReader(declaration.Compiled().ReplaceAll(body, nil))); ; {
		token, err := d.Token()
		if errors.Is(err, io.EOF) {
			return all, nil
		}
		if err != nil {
			return nil, fault.New(fault.Invalid, "it is not SAML metadata: %w", err)
		}

		start, ok := token.(xml.StartElement)
		if !ok || start.Name != (xml.Name{Space: metadataSpace, Local: "EntityDescriptor"}) {
			continue
		}

		var e entity
		if err := d.DecodeElement(&e, &start); err != nil {
			return nil, fault.New(fault.Invalid, "it is not SAML metadata: %w", err)
		}
		e.ID = strings.TrimSpace(e.ID)
		all = append(all, e)
	}
}

// pemLine matches the PEM header and footer, which some administrators paste along with a certificate.
var pemLine = lazy.MustCompile(`-----(BEGIN|END) CERTIFICATE-----`) // never modified

const minRSABits = 1024 // Go rejects smaller keys

// usableCertificate returns a base64 certificate that the library can parse and that has the same key as the
// certificate in text. In metadata, a certificate only conveys a key (SAML V2.0 Metadata Interoperability
// Profile 1.0 §2.5.1), so defects in the rest of it, such as a negative serial number, are ignored.
func usableCertificate(text string) (string, error) {
	text = strings.Join(strings.Fields(pemLine.ReplaceAllString(text, "")), "")
	der, err := base64.RawStdEncoding.DecodeString(strings.TrimRight(text, "="))
	if err != nil {
		return "", errors.New("it is not base64")
	}

	var certificate struct { // RFC 5280 §4.1
		Signed struct {
			Version                                      int `asn1:"optional,explicit,tag:0"`
			Serial, Algorithm, Issuer, Validity, Subject asn1.RawValue
			Key                                          asn1.RawValue
		}
	}
	if _, err := asn1.Unmarshal(der, &certificate); err != nil {
		return "", errors.New("it is not an X.509 certificate")
	}

	key, err := x509.ParsePKIXPublicKey(certificate.Signed.Key.FullBytes)
	if err != nil {
		return "", err
	}
	switch key := key.(type) {
	case *ecdsa.PublicKey:
	case *rsa.PublicKey:
		if key.N.BitLen() < minRSABits {
			return "", fmt.Errorf("its key has only %d bits", key.N.BitLen())
		}
	default:
		return "", errors.New("its key is neither RSA nor ECDSA")
	}

	if _, err := x509.ParseCertificate(der); err != nil {
		signer := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize)) // this signature is never verified
		empty := &x509.Certificate{}
		if der, err = x509.CreateCertificate(rand.Reader, empty, empty, key, signer); err != nil {
			return "", err
		}
	}
	return base64.StdEncoding.EncodeToString(der), nil
}
