// Package secretstore stores the secret of a provisioning key in a file, through a command, or in a secret
// manager. Package keyring/rotate decides when a key is rotated and what happens to the old key; see
// docs/decisions/0019-store-the-secret-before-activation.md.
//
// The package maintains these invariants. Put returns nil only once the secret is stored and, if the store is
// readable, has been read back. Storing the same secret twice is harmless. The secret goes only to the store,
// and never into an argument, an environment variable, a log line or an error, even if the store's response
// quotes it. A store's settings are in this node's node.yaml and are never replicated.
package secretstore

import (
	"context"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
)

// timeout is the time limit for one Put.
const timeout = time.Minute

// A Store stores the secret of a provisioning key.
type Store interface {
	// Put stores the secret. An Invalid or Denied error requires an operator to fix something. Any other error
	// can be retried.
	Put(ctx context.Context, secret keyring.ProvisioningSecret) error
}

// Kind is the type of a secret store, as it appears in metrics and logs.
type Kind string

// The kinds of secret stores.
const (
	KindFile    Kind = "file"
	KindCommand Kind = "command"
	KindAWS     Kind = "aws_secrets_manager"
	KindGCP     Kind = "gcp_secret_manager"
	KindVault   Kind = "vault"
)

// New validates c and returns the secret store that it describes.
func New(c Config) (Store, error) {
	if err := c.Validate("secret_store"); err != nil {
		return nil, err
	}
	var s Store
	switch c.Kind() {
	case KindFile:
		s = file{c.File}
	case KindCommand:
		s = command{c.Command}
	case KindAWS:
		s = aws{c.AWS}
	case KindGCP:
		s = gcp{c.GCP}
	default:
		s = vault{c.Vault}
	}
	return guarded{s}, nil
}

// guarded wraps a Store to add a timeout and to keep the secret out of its errors.
type guarded struct{ secretStore Store }

// Put implements Store.
func (c guarded) Put(ctx context.Context, secret keyring.ProvisioningSecret) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return redact(c.secretStore.Put(ctx, secret), secret)
}

// redact replaces an error that quotes all or part of the secret, either as is or in an encoding used by a
// secret store's protocol.
func redact(err error, secret keyring.ProvisioningSecret) error {
	if err == nil {
		return nil
	}
	text, whole := err.Error(), secret.String()
	body := whole[strings.LastIndexByte(whole, '_')+1:] // the ID before the last underscore is public
	for _, form := range []string{body, hex.EncodeToString([]byte(whole)),
		base64.StdEncoding.EncodeToString([]byte(whole)), string(secret.PrivateKey().Seed())} {
		for i := 0; i+fragment <= len(form); i++ {
			if strings.Contains(text, form[i:i+fragment]) {
				return fault.New(fault.KindOf(err), "the error is not shown, because it contains the key")
			}
		}
	}
	return err
}

// fragment is the number of consecutive characters of a secret that causes an error to be redacted.
const fragment = 12

// errReadBack is returned when the value read back differs from the value written.
var errReadBack = errors.New("the secret store returned a different value than was written")
