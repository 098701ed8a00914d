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

// Present returns the certificate by which the node proves who it is to others. Renewed and FollowAuthorities
// change it.
func (id *Identity) Present() (*peer.Identity, error) {
	cert, err := id.certificate()
	if err != nil {
		return nil, err
	}
	return peer.NewIdentity(cert)
}

// certificate has the whole chain behind it: a node that joins finds the root there that it pinned, and how
// that leads to the issuer.
func (id *Identity) certificate() (*tls.Certificate, error) {
	leaf, err := x509.ParseCertificate(id.contact.Certificate)
	if err != nil {
		return nil, fault.New(fault.Internal, "identity: certificate: %w", err)
	}
	return &tls.Certificate{
		Certificate: append([][]byte{leaf.Raw}, id.contact.Bundle...), PrivateKey: id.NodeKey(), Leaf: leaf,
	}, nil
}

// Bundle has the roots that the node knew when it was last in contact with the mesh: all that it has before
// its first view.
func (id *Identity) Bundle() (*peer.Bundle, error) {
	pool := x509.NewCertPool()
	for _, der := range id.contact.Bundle {
		cert, err := x509.ParseCertificate(der)
		if err != nil {
			return nil, fault.New(fault.Internal, "identity: root: %w", err)
		}
		if keyring.IsRoot(cert) { // the others are cross certificates, which lead to a root
			pool.AddCert(cert)
		}
	}
	return &peer.Bundle{Roots: pool, TrustDomain: id.TrustDomain}, nil
}

// Dialer connects to other nodes as this one, without a view. It sets Identity and Bundle of c.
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

// Renewed stores a new certificate with its chain, and presents it.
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

// FollowAuthorities presents the chain that a view wants behind this node's certificate: it changes with the
// mesh's authorities. A chain that cannot be stored is presented nevertheless.
func (id *Identity) FollowAuthorities(own *peer.Identity, v *keyring.Snapshot) error {
	id.mu.Lock()
	defer id.mu.Unlock()
	leaf := own.Certificate().Leaf
	if v.IssuerOf(leaf) == nil {
		return nil // the mesh has removed it: the renewal, which is due, brings another chain
	}
	chain := v.Chain(leaf)
	if slices.EqualFunc(chain, id.contact.Bundle, slices.Equal) {
		return nil
	}
	id.contact.Bundle = chain
	return id.present(own)
}

// present saves the identity and presents it. mu is held.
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

// ControlNodes are where control nodes were when the node was last in contact with the mesh.
func (id *Identity) ControlNodes() []leaderclient.ControlNode {
	id.mu.Lock()
	defer id.mu.Unlock()
	return slices.Clone(id.contact.ControlNodes)
}

// SetControlNodes stores where control nodes are, if that has changed.
func (id *Identity) SetControlNodes(nodes []leaderclient.ControlNode) error {
	id.mu.Lock()
	defer id.mu.Unlock()
	if slices.Equal(nodes, id.contact.ControlNodes) {
		return nil
	}
	id.contact.ControlNodes = nodes
	return id.save()
}
