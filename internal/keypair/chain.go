package keypair

import (
	"bytes"
	"crypto/x509"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// Chain is a server's certificate and the CA certificates that are sent with it.
type Chain struct {
	leaf    *x509.Certificate
	cas     []*x509.Certificate
	signers []*x509.Certificate // the members of cas that signed leaf
}

// NewChain returns the chain of a server's certificate. The CAs may be in any order.
func NewChain(leaf *x509.Certificate, cas []*x509.Certificate) Chain {
	c := Chain{leaf: leaf, cas: slices.DeleteFunc(slices.Clone(cas), leaf.Equal)}
	for _, ca := range c.cas {
		if signed(ca, leaf) {
			c.signers = append(c.signers, ca)
		}
	}
	return c
}

// parseChain is like NewChain for CAs in DER. It ignores all of them if one cannot be parsed, because that
// one may be the signer, and other TLS libraries are more lenient than Go's.
func parseChain(leaf *x509.Certificate, encoded [][]byte) Chain {
	cas, err := x509.ParseCertificates(slices.Concat(encoded...))
	if err != nil {
		return Chain{leaf: leaf}
	}
	return NewChain(leaf, cas)
}

// signed reports whether ca issued c. If Go cannot verify the signature's algorithm, the name alone decides.
func signed(ca, c *x509.Certificate) bool {
	if !bytes.Equal(ca.RawSubject, c.RawIssuer) && !strings.EqualFold(ca.Subject.String(), c.Issuer.String()) {
		return false
	}

	err := ca.CheckSignature(c.SignatureAlgorithm, c.RawTBSCertificate, c.Signature)
	_, insecure := errors.AsType[x509.InsecureAlgorithmError](err)
	return err == nil || insecure || errors.Is(err, x509.ErrUnsupportedAlgorithm)
}

// HasCAs reports whether any other certificate comes with the server's certificate.
func (c Chain) HasCAs() bool { return len(c.cas) > 0 }

// hasIntermediateFor reports whether the chain contains a CA that signed leaf and is not a root.
func (c Chain) hasIntermediateFor(leaf *x509.Certificate) bool {
	return slices.ContainsFunc(c.cas, func(ca *x509.Certificate) bool {
		return signed(ca, leaf) && !bytes.Equal(ca.RawSubject, ca.RawIssuer)
	})
}

// NeedsChain reports whether a certificate that replaces this chain needs an intermediate CA too. It assumes
// so if this chain has one, unless the replacement comes straight from the root above it.
func (c Chain) NeedsChain(replacement *x509.Certificate) bool {
	sameIssuer := func(ca *x509.Certificate) bool { return bytes.Equal(ca.RawIssuer, replacement.RawIssuer) }
	return c.hasIntermediateFor(replacement) ||
		c.hasIntermediateFor(c.leaf) && !slices.ContainsFunc(c.cas, sameIssuer)
}

// Problem returns the reason why clients may reject the certificate at time now, or "" if there is none.
func (c Chain) Problem(now time.Time) string {
	if why := validityProblem(c.leaf, now); why != "" {
		return "it " + why
	}
	return c.SignerProblem(now)
}

// SignerProblem explains why the chain has no member that signed the certificate and is valid at time now. It
// returns "" if there is such a member, and for a certificate without CAs, which a root may have signed.
// Other members, such as an expired cross-signature, do not matter, because clients ignore them.
func (c Chain) SignerProblem(now time.Time) string {
	isValid := func(ca *x509.Certificate) bool { return validityProblem(ca, now) == "" }
	switch {
	case !c.HasCAs(), slices.ContainsFunc(c.signers, isValid):
		return ""
	case signed(c.leaf, c.leaf): // clients trust a self-signed certificate directly, whatever follows it
		return ""
	case len(c.signers) == 0:
		return fmt.Sprintf("no certificate in its chain signed it: use the chain of its CA %.200q, such as the "+
			"fullchain.pem that came with it", c.leaf.Issuer)
	}
	return fmt.Sprintf("the certificate of its CA %.200q in the chain %s: use the CA's current chain",
		c.leaf.Issuer, validityProblem(c.signers[0], now))
}

func validityProblem(c *x509.Certificate, now time.Time) string {
	switch {
	case now.After(c.NotAfter):
		return "expired at " + phrase.Time(c.NotAfter)
	case now.Before(c.NotBefore):
		return "is not valid before " + phrase.Time(c.NotBefore)
	}
	return ""
}
