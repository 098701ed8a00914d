package profile

import (
	"bytes"
	"crypto/x509"

	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RootToPin chooses which of the mesh's CAs a new provisioning key pins. It prefers own, the CA that issued
// the administrator's certificate, because the mesh assumes that pin when it decides how long to keep a
// retired CA. If that CA was lost in a restore, RootToPin returns the active CA.
func RootToPin(own *x509.Certificate, authorities []*iapmeshv1.AuthorityStatus) (*x509.Certificate, error) {
	var active []byte
	for _, status := range authorities {
		switch a := status.GetAuthority(); {
		case a.GetState() == iapmeshv1.AuthorityState_AUTHORITY_STATE_PREPARED: // no server presents it yet
		case bytes.Equal(a.GetCertificate(), own.Raw):
			return own, nil
		case a.GetState() == iapmeshv1.AuthorityState_AUTHORITY_STATE_ACTIVE:
			active = a.GetCertificate()
		}
	}

	root, err := x509.ParseCertificate(active)
	if err != nil {
		return nil, fault.New(fault.Internal, "read the active CA of the mesh: %w", err)
	}
	return root, nil
}
