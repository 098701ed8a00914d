package keyring

import (
	"crypto/x509"
	"net/url"
	"strings"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/names"
)

// IDKind is the type of identity in a mesh certificate.
type IDKind string

// The kinds of identities.
const (
	KindControl IDKind = "control"
	KindNode    IDKind = "node"
	KindAdmin   IDKind = "admin"
)

// ID is the SPIFFE ID in a mesh certificate. It has one of these forms:
//
//	spiffe://<trust domain>/control/<region>/<node>
//	spiffe://<trust domain>/node/<region>/<node>
//	spiffe://<trust domain>/admin/<name>
//
// The ID only identifies the certificate's holder. The node or administrator record determines whether the
// holder is trusted.
type ID struct {
	TrustDomain string
	Kind        IDKind
	Region      string // set for nodes
	Node        string // node ID; set for nodes
	Name        string // set for administrators
}

const maxSPIFFE = 2048 // maximum length according to the SPIFFE ID specification

// ParseID returns a certificate's SPIFFE ID, which must be the only URI among its subject alternative names.
// Errors are Unauthenticated.
func ParseID(cert *x509.Certificate) (ID, error) {
	if cert == nil || len(cert.URIs) != 1 {
		n := 0
		if cert != nil {
			n = len(cert.URIs)
		}
		return ID{}, fault.New(fault.Unauthenticated, "certificate: it has %d URI names, expected exactly "+
			"one SPIFFE ID", n)
	}
	id, err := parseID(cert.URIs[0])
	if err != nil {
		return ID{}, fault.New(fault.Unauthenticated, "certificate: SPIFFE ID: %w", err)
	}
	return id, nil
}

func parseID(uri *url.URL) (ID, error) {
	if n := len(uri.String()); n > maxSPIFFE {
		return ID{}, fault.New(fault.Invalid, "too long (%d bytes; the limit is %d)", n, maxSPIFFE)
	}

	parsed, err := spiffeid.FromURI(uri)
	if err != nil {
		return ID{}, err
	}

	segments := strings.Split(strings.TrimPrefix(parsed.Path(), "/"), "/")
	id := ID{TrustDomain: parsed.TrustDomain().Name(), Kind: IDKind(segments[0])}
	switch {
	case (id.Kind == KindControl || id.Kind == KindNode) && len(segments) == 3:
		id.Region, id.Node = segments[1], segments[2]
	case id.Kind == KindAdmin && len(segments) == 2:
		id.Name = segments[1]
	default:
		return ID{}, fault.New(fault.Invalid, "path %.200q: must be /control/REGION/NODE, /node/REGION/NODE or "+
			"/admin/NAME",
			parsed.Path())
	}

	if err := id.validate(); err != nil {
		return ID{}, err
	}
	return id, nil
}

func (id ID) validate() error {
	if _, err := spiffeid.TrustDomainFromString(id.TrustDomain); err != nil {
		return fault.New(fault.Invalid, "trust domain: %w", err)
	}
	if id.Kind == KindAdmin {
		return names.Valid("administrator's name", id.Name)
	}
	if err := names.ValidRegion(id.Region); err != nil {
		return err
	}
	return names.Valid("node id", id.Node)
}

// URI returns the ID as a URI for use in a certificate.
func (id ID) URI() (*url.URL, error) {
	if err := id.validate(); err != nil {
		return nil, err
	}
	td, err := spiffeid.TrustDomainFromString(id.TrustDomain)
	if err != nil {
		return nil, fault.New(fault.Invalid, "trust domain: %w", err)
	}
	segments := []string{string(id.Kind), id.Region, id.Node}
	if id.Kind == KindAdmin {
		segments = []string{string(id.Kind), id.Name}
	}
	full, err := spiffeid.FromSegments(td, segments...)
	if err != nil {
		return nil, fault.New(fault.Invalid, "SPIFFE ID: %w", err)
	}
	return full.URL(), nil
}

// String returns the ID's URI for logging, or "" if the ID is invalid.
func (id ID) String() string {
	uri, err := id.URI()
	if err != nil {
		return ""
	}
	return uri.String()
}
