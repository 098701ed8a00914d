package keyring

import "crypto/x509"

// MaxChain is the maximum number of certificates that a peer sends: its leaf, the cross certificates for its
// issuer, and all the roots.
const MaxChain = 1 + (MaxAuthorities - 1) + MaxAuthorities

// IsRoot reports whether c is a self-signed CA certificate, as opposed to a leaf or a cross certificate.
// Roots appear in chains so that they can be pinned, and in trust bundles.
func IsRoot(c *x509.Certificate) bool {
	return c.IsCA && c.BasicConstraintsValid && c.CheckSignatureFrom(c) == nil
}

// IssuerOf returns the mesh CA that issued leaf, or nil if that CA has been removed.
func (s *Snapshot) IssuerOf(leaf *x509.Certificate) *Authority {
	for _, a := range s.Authorities {
		if a.Signed(leaf) {
			return a
		}
	}
	return nil
}

// Chain returns the DER certificates that a node presents after its leaf: the cross certificates for the
// leaf's issuer, followed by all the roots. A peer that trusts any one of the mesh's roots can therefore
// verify the node.
func (s *Snapshot) Chain(leaf *x509.Certificate) [][]byte {
	var chain [][]byte
	if issuer := s.IssuerOf(leaf); issuer != nil {
		for _, c := range issuer.CrossCertificates {
			chain = append(chain, c.Raw)
		}
	}
	return append(chain, s.RootsDER()...)
}

// RootsDER returns the DER-encoded root certificates of all CAs, oldest first.
func (s *Snapshot) RootsDER() [][]byte {
	var roots [][]byte
	for _, a := range sortedAuthorities(s.Authorities) {
		roots = append(roots, a.Certificate.Raw)
	}
	return roots
}

// AuthoritiesByAge returns all CAs, oldest first.
func (s *Snapshot) AuthoritiesByAge() []*Authority { return sortedAuthorities(s.Authorities) }
