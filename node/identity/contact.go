package identity

import (
	"crypto/tls"
	"crypto/x509"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/leaderclient"
	"github.com/iapmesh/iapmesh/cluster/peer"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// Present returns the certificate with which the node authenticates to other nodes. Renewed and
// FollowAuthorities update it.
func (id *Identity) Present() (*peer.Identity, error) {
	cert, err := id.certificate()
	if err != nil {
		return nil, err
	}
	return peer.NewIdentity(cert)
}

// certificate returns the node's certificate with its full chain, so that a joining node can find its pinned
// root and the path from that root to the issuer.
func (id *Identity) certificate() (*tls.Certificate, error) {
	leaf, err := x509.ParseCertificate(id.contact.Certificate)
	if err != nil {
		return nil, fault.New(fault.Internal, "identity: certificate: %w", err)
	}
	return &tls.Certificate{
		Certificate: append([][]byte{leaf.Raw}, id.contact.Bundle...), PrivateKey: id.NodeKey(), Leaf: leaf,
	}, nil
}

// Bundle returns the root certificates that the node knew when it was last in contact with the mesh. They are
// its only trust anchors until it receives its first view.
func (id *Identity) Bundle() (*peer.Bundle, error) {
	pool := x509.NewCertPool()
	for _, der := range id.contact.Bundle {
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fault.New(fault.Internal, "identity: root: %w", err)
		}
		if keyring.IsRoot(cert) { // skip cross certificates, which chain to a root
			pool.AddCert(cert)
		}
	}
	return &peer.Bundle{Roots: pool, TrustDomain: id.TrustDomain}, nil
}

// Dialer returns a dialer that authenticates as this node and works without a view. It overwrites c.Identity
// and c.Bundle.
func (id *Identity) Dialer(c peer.DialConfig) (*peer.Dialer, error) {
	var err error
	if c.Identity, err = id.Present(); err != nil {
		return nil, err
	}
	bundle, err := id.Bundle()
	if err != nil {
		return nil, err
	}
	c.Bundle = func() *peer.Bundle { return bundle }
	return peer.NewDialer(c)
}

// Renewed stores a renewed certificate and its chain, and updates own to present them.
func (id *Identity) Renewed(own *peer.Identity, certificate []byte, chain [][]byte) error {
	if len(chain) >= keyring.MaxChain {
		return fault.New(fault.Internal, "the chain has %d certificates, "+
			"expected at most %d", len(chain), keyring.MaxChain-1)
	}
	for _, der := range chain {
		if _, err := x509.ParseCertificate(der); err != nil {
			return fault.New(fault.Internal, "certificate in the chain: %w", err)
		}
	}
	id.mu.Lock()
	defer id.mu.Unlock()
	id.contact.Certificate, id.contact.Bundle = certificate, chain
	return id.present(own)
}

// FollowAuthorities updates the chain of this node's certificate to match the mesh's CAs in v. The new chain
// is presented even if it cannot be saved.
func (id *Identity) FollowAuthorities(own *peer.Identity, v *keyring.Snapshot) error {
	id.mu.Lock()
	defer id.mu.Unlock()
	leaf := own.Certificate().Leaf
	if v.IssuerOf(leaf) == nil {
		return nil // the issuer was removed; the pending renewal will bring a new chain
	}
	chain := v.Chain(leaf)
	if slices.EqualFunc(chain, id.contact.Bundle, slices.Equal) {
		return nil
	}
	id.contact.Bundle = chain
	return id.present(own)
}

// present saves the identity and updates own with the current certificate. The caller must hold mu.
func (id *Identity) present(own *peer.Identity) error {
	saved := id.save()
	cert, err := id.certificate()
	if err != nil {
		return err
	}
	if err := own.Set(cert); err != nil {
		return err
	}
	return saved
}

// ControlNodes returns the control nodes' addresses as of the node's last contact with the mesh.
func (id *Identity) ControlNodes() []leaderclient.ControlNode {
	id.mu.Lock()
	defer id.mu.Unlock()
	return slices.Clone(id.contact.ControlNodes)
}

// SetControlNodes saves the control nodes' addresses if they have changed.
func (id *Identity) SetControlNodes(nodes []leaderclient.ControlNode) error {
	id.mu.Lock()
	defer id.mu.Unlock()
	if slices.Equal(nodes, id.contact.ControlNodes) {
		return nil
	}
	id.contact.ControlNodes = nodes
	return id.save()
}
