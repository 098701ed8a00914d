package ca

import (
	"crypto"
	"crypto/ecdsa"
	"encoding/asn1"
	"io"
	"math/big"
)

// fullWidthSigner retries signing until neither integer of the signature has a leading zero byte. Wine 8,
// which runs the tests of the Windows binary, rejects certificates with such signatures although they are
// valid.
type fullWidthSigner struct{ *ecdsa.PrivateKey }

func (k fullWidthSigner) Sign(random io.Reader, digest []byte, _ crypto.SignerOpts) ([]byte, error) {
	width := len(k.Params().N.Bytes())
	for {
		r, s, err := ecdsa.Sign(random, k.PrivateKey, digest)
		if err != nil {
			return nil, err
		}
		if len(r.Bytes()) == width && len(s.Bytes()) == width {
			return asn1.Marshal(struct{ R, S *big.Int }{r, s})
		}
	}
}
