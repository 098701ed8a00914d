package devicecrl

import (
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"math/big"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/text/pemtext"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// MaxBytes is the maximum size of a fetched CRL. The stored record is smaller, and so fits into one commit.
	MaxBytes = 1 << 20
	// maxAhead is how far ahead a CA's clock may be. A CRL dated in the future would make all others look
	// outdated.
	maxAhead = 5 * time.Minute
)

// Extensions of RFC 5280, section 5.2.
const (
	oidDelta             = "2.5.29.27"
	oidDistributionPoint = "2.5.29.28"
	oidFreshest          = "2.5.29.46"
)

// removeFromCRL is the reason code with which a delta CRL releases a certificate (RFC 5280, section 5.3.1).
const removeFromCRL = 8

var errPartial = fault.New(fault.Invalid,
	"the CRL is indirect, or covers only CAs or some revocation reasons: use the URL of the complete CRL")

// List is a revocation list that its CA has signed.
type List struct {
	Record *iapmeshv1.DeviceCRL
	Scope  string // the issuing distribution point in DER; unique to each part of a partitioned CRL

	ScopeURLs  []string // the addresses in Scope
	DeltaURLs  []string // from the Freshest CRL extension
	BaseNumber *big.Int // the oldest complete CRL that a delta CRL updates; nil for a complete CRL
	Removed    [][]byte // the serial numbers that a delta CRL releases, sorted
}

// Parse reads a complete or delta CRL in DER or PEM, and verifies that one of the CAs has signed it. The list
// may be out of date. All errors are of kind Invalid.
func Parse(data []byte, cas []resource.DeviceCA, now time.Time) (List, error) {
	if len(data) > MaxBytes {
		return List{}, fault.New(fault.Invalid, "the CRL has more than %d bytes", MaxBytes)
	}

	switch blocks := pemtext.Blocks(data); {
	case len(blocks) > 1:
		return List{}, fault.New(fault.Invalid, "the file contains several CRLs: publish each at its own URL")
	case len(blocks) == 1:
		data = blocks[0].Bytes
	}

	crl, err := x509.ParseRevocationList(data)
	if err != nil {
		return List{}, fault.New(fault.Invalid, "expected a version 2 CRL in DER or PEM: %w", err)
	}

	i := slices.IndexFunc(cas, func(ca resource.DeviceCA) bool {
		return crl.CheckSignatureFrom(ca.Certificate) == nil
	})
	switch {
	case i < 0:
		return List{}, fault.New(fault.Invalid, "the CRL is not signed by any certificate in ca that may sign "+
			"CRLs. Its issuer is %.100q", crl.Issuer)
	case crl.NextUpdate.IsZero():
		return List{}, fault.New(fault.Invalid, "the CRL has no expiration time (nextUpdate)")
	case crl.ThisUpdate.After(now.Add(maxAhead)):
		return List{}, fault.New(fault.Invalid, "the CRL is dated %s, in the future", phrase.Time(crl.ThisUpdate))
	}

	l := List{Record: &iapmeshv1.DeviceCRL{Ca: cas[i].Fingerprint, ThisUpdate: state.Stamp(crl.ThisUpdate),
		NextUpdate: state.Stamp(crl.NextUpdate)}}
	if crl.Number != nil {
		l.Record.Number = crl.Number.Bytes()
	}
	if err := l.readExtensions(crl.Extensions); err != nil {
		return List{}, err
	}
	if err := l.readEntries(crl.RevokedCertificateEntries); err != nil {
		return List{}, err
	}
	return l, nil
}

// distributionPoint is the IssuingDistributionPoint of RFC 5280, section 5.2.5.
type distributionPoint struct {
	Name           asn1.RawValue  `asn1:"optional,tag:0"`
	OnlyUsers      bool           `asn1:"optional,tag:1"`
	OnlyCAs        bool           `asn1:"optional,tag:2"`
	OnlyReasons    asn1.BitString `asn1:"optional,tag:3"`
	Indirect       bool           `asn1:"optional,tag:4"`
	OnlyAttributes bool           `asn1:"optional,tag:5"`
}

// readExtensions parses the CRL's extensions. It rejects a CRL that could omit revoked devices.
func (l *List) readExtensions(extensions []pkix.Extension) error {
	for _, e := range extensions {
		switch id := e.Id.String(); {
		case id == oidDelta:
			if _, err := asn1.Unmarshal(e.Value, &l.BaseNumber); err != nil || l.BaseNumber.Sign() < 0 {
				return fault.New(fault.Invalid, "the delta CRL has an invalid base number")
			}
		case id == oidFreshest:
			l.DeltaURLs = freshestURLs(e.Value)
		case id == oidDistributionPoint:
			var p distributionPoint
			_, err := asn1.Unmarshal(e.Value, &p)
			if err != nil || p.OnlyCAs || p.OnlyAttributes || p.Indirect || p.OnlyReasons.BitLength > 0 {
				return errPartial
			}
			l.Scope, l.ScopeURLs = string(e.Value), urlsOf(p.Name)
		case e.Critical:
			return fault.New(fault.Invalid, "the CRL has the unknown critical extension %.60s", id)
		}
	}
	return nil
}

// noURL is a placeholder for a Freshest CRL extension without a readable address. It cannot be fetched, so it
// causes a warning.
const noURL = "(no URL)"

// freshestURLs returns the addresses in a Freshest CRL extension. The result is never empty.
func freshestURLs(extension []byte) (urls []string) {
	var points []struct {
		Name asn1.RawValue `asn1:"optional,tag:0"`
	}
	if _, err := asn1.Unmarshal(extension, &points); err != nil {
		return []string{noURL}
	}

	for _, p := range points {
		urls = append(urls, urlsOf(p.Name)...)
	}
	if len(urls) == 0 {
		return []string{noURL}
	}
	return urls
}

// urlsOf returns the URIs in a DistributionPointName.
func urlsOf(name asn1.RawValue) (urls []string) {
	const uriTag = 6

	var fullName []asn1.RawValue
	if _, err := asn1.UnmarshalWithParams(name.Bytes, &fullName, "tag:0"); err != nil {
		return nil
	}
	for _, n := range fullName {
		if n.Class == asn1.ClassContextSpecific && n.Tag == uriTag {
			urls = append(urls, validUTF8(string(n.Bytes)))
		}
	}
	return urls
}

// validUTF8 makes an address safe for a protobuf string.
func validUTF8(s string) string { return strings.ToValidUTF8(s, "\uFFFD") }

// readEntries collects the revoked and released serial numbers, skipping any that are too long to appear in a
// session.
func (l *List) readEntries(entries []x509.RevocationListEntry) error {
	var revoked, removed [][]byte
	for _, e := range entries {
		if slices.ContainsFunc(e.Extensions, func(e pkix.Extension) bool { return e.Critical }) {
			return fault.New(fault.Invalid, "a CRL entry has a critical extension")
		}

		switch serial := e.SerialNumber.Bytes(); {
		case 2*len(serial) > identity.MaxSerial:
		case l.BaseNumber != nil && e.ReasonCode == removeFromCRL:
			removed = append(removed, serial)
		default:
			revoked = append(revoked, serial)
		}
	}

	l.Record.Serials, l.Removed = union(revoked), union(removed)
	return nil
}
