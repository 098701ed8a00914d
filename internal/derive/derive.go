// Package derive generates random secrets and derives ciphers from a secret. Callers' labels are part of
// stored formats and cookies, so changing a label makes all data encrypted with it unreadable.
package derive

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/hkdf"
	"crypto/rand"
	"crypto/sha256"
)

// Random returns n bytes from crypto/rand, which never fails.
func Random(n int) []byte {
	b := make([]byte, n)
	rand.Read(b)
	return b
}

// Cipher returns AES-256-GCM with random nonces. Its key is HKDF-SHA-256 of the secret and the label.
func Cipher(secret []byte, label string) (cipher.AEAD, error) {
	key, err := hkdf.Key(sha256.New, secret, nil, label, 32)
	if err != nil {
		return nil, err
	}
	block, err := aes.NewCipher(key)
	if err != nil {
		return nil, err
	}
	return cipher.NewGCMWithRandomNonce(block)
}
