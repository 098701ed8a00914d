//go:build !nocloud

// Package kms provides key providers backed by key management services: awskms://, gcpkms://,
// azurekeyvault:// and hashivault://. Package keyring/seal uses them to encrypt a data directory's data key.
// See docs/decisions/0017-the-seal-cipher-and-kms.md.
//
// The package does not contact a cloud or look for its credentials until a URL for that cloud is opened.
// Every call has a timeout and a response size limit, and uses TLS unless the service is on the same machine.
// Errors never contain credentials or encrypted data. An Unavailable error means that a retry may succeed.
// Packages keyring/seal and node decide how many key providers to use and when to retry.
//
// The gocloud.dev drivers are wrapped to provide these guarantees. The Vault driver ignores contexts and
// panics on malformed responses, and the Azure driver defaults to the newest key version and runs developer
// tools to find credentials.
package kms

import (
	"cmp"
	"context"
	"errors"
	"net/http"
	"time"

	"gocloud.dev/gcerrors"
	"gocloud.dev/secrets"
	"gocloud.dev/secrets/awskms"
	"gocloud.dev/secrets/azurekeyvault"
	"gocloud.dev/secrets/gcpkms"
	"gocloud.dev/secrets/hashivault"
	"google.golang.org/api/option"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// maxOutput is the maximum size in bytes of a wrapped or unwrapped data key.
const maxOutput = 8 << 10

// callTimeout is the default timeout for one call, including retries and fetching credentials.
const callTimeout = 10 * time.Second

// Config holds overrides for tests. Production code uses the zero value.
type Config struct {
	Timeout   time.Duration         // per call; defaults to 10s
	Transport http.RoundTripper     // for AWS, Azure and Vault; if nil, a default transport is used
	GCP       []option.ClientOption // used instead of Application Default Credentials
}

// Openers returns the key provider openers, keyed by URL scheme. It does not contact any service.
func Openers(c Config) map[string]secrets.KeeperURLOpener {
	c.Timeout = cmp.Or(c.Timeout, callTimeout)
	return map[string]secrets.KeeperURLOpener{
		awskms.Scheme:        awsOpener{c},
		azurekeyvault.Scheme: azureOpener{c},
		gcpkms.Scheme:        gcpOpener{c},
		hashivault.Scheme:    vaultOpener{c},
	}
}

// guard wraps a driver's key provider to enforce the package's timeouts, size limits and error redaction.
type guard struct {
	inner   *secrets.Keeper
	timeout time.Duration
	status  func(error) (fault.Kind, bool) // maps the service's errors to fault kinds
	secrets []string                       // values to redact from errors
	close   func() error                   // releases the opener's resources; may be nil
}

func (g *guard) provider() *secrets.Keeper { return secrets.NewKeeper(g) }

// Encrypt implements driver.Keeper.
func (g *guard) Encrypt(ctx context.Context, plaintext []byte) ([]byte, error) {
	return g.call(ctx, g.inner.Encrypt, plaintext, encodings(plaintext))
}

// Decrypt implements driver.Keeper.
func (g *guard) Decrypt(ctx context.Context, ciphertext []byte) ([]byte, error) {
	return g.call(ctx, g.inner.Decrypt, ciphertext, nil)
}

func (g *guard) call(
	ctx context.Context, do func(context.Context, []byte) ([]byte, error), in []byte, hide []string,
) (out []byte, err error) {
	ctx, cancel := context.WithTimeout(ctx, g.timeout)
	defer cancel()

	defer func() {
		// Drivers panic on malformed responses. Treat that as temporary, because the response may have come from
		// an intermediary rather than the service.
		if recover() != nil {
			out, err = nil, fault.New(fault.Unavailable, "its response cannot be decoded")
		}
	}()

	if out, err = do(ctx, in); err != nil {
		return nil, g.classify(ctx, err, hide)
	}
	switch {
	case len(out) == 0:
		return nil, fault.New(fault.Unavailable, "its response cannot be decoded")
	case len(out) > maxOutput:
		return nil, fault.New(fault.Invalid, "its response has %d bytes, more than %d", len(out), maxOutput)
	}
	return out, nil
}

// Close implements driver.Keeper.
func (g *guard) Close() error {
	err := g.inner.Close()
	if g.close != nil {
		err = errors.Join(err, g.close())
	}
	return err
}

// ErrorAs implements driver.Keeper.
func (g *guard) ErrorAs(err error, target any) bool { return g.inner.ErrorAs(err, target) }

// ErrorCode implements driver.Keeper. It always returns Unknown; callers use the error's fault kind instead.
func (g *guard) ErrorCode(error) gcerrors.ErrorCode { return gcerrors.Unknown }
