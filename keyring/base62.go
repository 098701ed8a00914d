package keyring

import (
	"math/big"
	"strings"
)

// base62Digits is the base62 alphabet specified in docs/contributing/protocols.md. It differs from the
// math/big alphabet, which puts lowercase letters first.
const base62Digits = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"

// base62 encodes the big-endian number b as width digits, padded on the left with zeros. b must fit in width
// digits.
func base62(b []byte, width int) string {
	out := make([]byte, width)
	n, sixtyTwo, digit := new(big.Int).SetBytes(b), big.NewInt(62), new(big.Int)
	for i := width - 1; i >= 0; i-- {
		n.DivMod(n, sixtyTwo, digit)
		out[i] = base62Digits[digit.Int64()]
	}
	return string(out)
}

// parseBase62 decodes s into a big-endian number of size bytes. It returns false if s contains an invalid
// digit or the number does not fit.
func parseBase62(s string, size int) ([]byte, bool) {
	n, sixtyTwo := new(big.Int), big.NewInt(62)
	for i := range len(s) {
		d := strings.IndexByte(base62Digits, s[i])
		if d < 0 {
			return nil, false
		}
		n.Mul(n, sixtyTwo)
		n.Add(n, big.NewInt(int64(d)))
	}
	if n.BitLen() > 8*size {
		return nil, false
	}
	return n.FillBytes(make([]byte, size)), true
}
