package client

import (
	"crypto/ed25519"
	"crypto/x509"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// GenerateKey generates a provisioning key for the mesh with the given CA, usually the result of [Client.CA].
// It does not contact the mesh. Register the public key with KeyService.IssueKey or KeyService.RotateKey, and
// give the secret to the nodes that join, for example in the file that --join-key-file names.
func GenerateKey(ca *x509.Certificate) (secret string, public ed25519.PublicKey, err error) {
	if ca == nil {
		return "", nil, withCode(fault.New(fault.Invalid, "generate a key: the mesh's CA is required"))
	}

	key, err := keyring.GenerateKey(keyring.Pin(ca), nil)
	if err != nil {
		return "", nil, withCode(err)
	}
	return key.String(), key.PublicKey(), nil
}
