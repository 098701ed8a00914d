package nodetest

import (
	"github.com/iapmesh/iapmesh/cluster/profile"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// RenewProfile renews the administrator's certificate under the active CA.
func (m *Mesh) RenewProfile() {
	m.t.Helper()
	p := &m.created.Profile
	key, err := p.PrivateKey()
	m.must("read the profile's key", err)
	csr, err := keyring.NewCSR(key)
	m.must("make a certificate request", err)
	resp := call(m, "renew the profile", iapmeshv1.AdminServiceClient.RenewAdmin,
		&iapmeshv1.RenewAdminRequest{Csr: csr})
	p.Certificate, p.Roots = profile.CertificatePEM(resp.Certificate), profile.CertificatePEM(resp.Bundle...)
}

// RotateGroup rotates the key of a recipient group.
func (m *Mesh) RotateGroup(name string) {
	m.t.Helper()
	call(m, "rotate group "+name, iapmeshv1.InternalKeyServiceClient.RotateRecipientGroup,
		&iapmeshv1.RotateRecipientGroupRequest{Name: name})
}
