package cli

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"os"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/profile"
	"github.com/iapmesh/iapmesh/keyring"
)

// NewProfilePath returns the path for a new profile, and fails if the profile exists.
func (c *Context) NewProfilePath(ref string) (string, error) {
	path, err := profile.Path(ref)
	if err != nil {
		return "", err
	}
	if _, err := os.Lstat(path); err == nil {
		return "", Hint(fault.New(fault.Conflict, "profile %s already exists", path),
			"Choose a different --profile-out. The existing profile may be the only one for its mesh.")
	}

	if ref == "-" {
		c.Note("warning: \"-\" is treated as a profile name here, not standard output. The profile will be "+
			"written to %s", path)
	}
	return path, nil
}

// NewAdminKey puts a new key into a profile and returns the request for its certificate.
func NewAdminKey(p *profile.Profile) ([]byte, error) {
	_, key, err := ed25519.GenerateKey(rand.Reader)
	if err != nil {
		return nil, fault.New(fault.Internal, "generate the administrator's key: %w", err)
	}
	pkcs8, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fault.New(fault.Internal, "encode the administrator's key: %w", err)
	}
	p.Key = string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: pkcs8}))
	return keyring.NewCSR(key)
}
