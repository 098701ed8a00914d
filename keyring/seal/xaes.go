package seal

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/subtle"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	tagSize = 16
	half    = nonceSize / 2
)

// xaes implements XAES-256-GCM (c2sp.org/XAES-256-GCM), which is AES-256-GCM with a key derived from the
// first half of a 24-byte nonce. With random nonces, a plain AES-256-GCM key is safe for only 2^32 messages,
// which a busy log can reach within months. An XAES key is safe for 2^80.
type xaes struct {
	block cipher.Block
	k1    [aes.BlockSize]byte // CMAC's first subkey
}

func newXAES(key []byte) (*xaes, error) {
	if len(key) != keySize {
		return nil, fault.New(fault.Internal, "data key: it has %d bytes, expected %d", len(key), keySize)
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, fault.New(fault.Internal, "data key: %w", err)
	}
	x := &xaes{block: block}
	block.Encrypt(x.k1[:], x.k1[:])
	var carry byte
	for i := len(x.k1) - 1; i >= 0; i-- {
		x.k1[i], carry = x.k1[i]<<1|carry, x.k1[i]>>7
	}
	x.k1[len(x.k1)-1] ^= byte(subtle.ConstantTimeSelect(int(carry), 0b10000111, 0))
	return x, nil
}

// derive returns the AES-256-GCM cipher whose key is derived from nonce.
func (x *xaes) derive(nonce []byte) cipher.AEAD {
	key := make([]byte, 0, keySize)
	for counter := byte(1); counter <= 2; counter++ {
		m := [aes.BlockSize]byte{0, counter, 'X', 0}
		copy(m[4:], nonce[:half])
		subtle.XORBytes(m[:], m[:], x.k1[:])
		x.block.Encrypt(m[:], m[:])
		key = append(key, m[:]...)
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		panic(err) // unreachable: the key is always 32 bytes
	}
	gcm, err := cipher.NewGCM(block)
	if err != nil {
		panic(err) // unreachable: AES has the block size that GCM requires
	}
	return gcm
}

func (x *xaes) sealTo(dst, nonce, plaintext, aad []byte) []byte {
	return x.derive(nonce).Seal(dst, nonce[half:], plaintext, aad)
}

func (x *xaes) openTo(dst, nonce, ciphertext, aad []byte) ([]byte, error) {
	return x.derive(nonce).Open(dst, nonce[half:], ciphertext, aad)
}
