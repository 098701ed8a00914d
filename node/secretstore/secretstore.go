// Package secretstore stores the secret of a provisioning key: in a file, by a command, or in a secret
// manager. When a key is rotated, and what happens to the old one, is the job of node/rotate; see
// docs/decisions/0019-a-rotation-has-two-steps.md.
//
// Invariants. Put returns nil only when the secret is stored; where the store can be read, Put has read it
// back. Storing the same secret twice is harmless. The secret goes only to the store: never into an
// argument, an environment variable, a log line or an error, even if the store's answer quotes it. The
// settings of a store are in this node's node.yaml, and are never replicated.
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

// timeout limits one Put.
const timeout = time.Minute

// A Store keeps the secret of a key.
type Store interface {
	// Put stores the secret. After an error of kind Invalid or Denied, somebody must change something first;
	// after any other error, try again.
	Put(ctx context.Context, secret keyring.ProvisioningSecret) error
}

// Kind is what a secret store is, as metrics and logs name it.
type Kind string

// The kinds of secret stores.
const (
	KindFile    Kind = "file"
	KindCommand Kind = "command"
	KindAWS     Kind = "aws_secrets_manager"
	KindGCP     Kind = "gcp_secret_manager"
	KindVault   Kind = "vault"
)

// New makes the secret store that a configuration, which is valid, describes.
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
	return careful{s}, nil
}

// careful bounds the time of a secret store, and keeps the secret out of its errors.
type careful struct{ secretStore Store }

// Put implements Store.
func (c careful) Put(ctx context.Context, secret keyring.ProvisioningSecret) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return redact(c.secretStore.Put(ctx, secret), secret)
}

// redact replaces an error that quotes the secret: whole, in part, or in an encoding that the way to a secret
// store uses.
func redact(err error, secret keyring.ProvisioningSecret) error {
	if err == nil {
		return nil
	}
	text, whole := err.Error(), secret.String()
	body := whole[strings.LastIndexByte(whole, '_')+1:] // the id before it is public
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

// fragment is how many characters of a secret in a row may be in no error.
const fragment = 12

// errReadBack is what a secret store says that gave something else back.
var errReadBack = errors.New("the secret store returned a different value than was written")
