package login

import (
	"bytes"
	"compress/flate"
	"encoding/base64"
	"encoding/json"
	"io"
	"time"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/grace"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/state"
)

// purpose identifies a kind of encrypted message. Each purpose has its own key, so that one kind of message
// is never accepted as another.
type purpose string

const (
	sealedRequest purpose = "request/v1"  // sent from an application's host to the sign-in host
	sealedAttempt purpose = "attempt/v1"  // the attempt cookie
	sealedTicket  purpose = "ticket/v1"   // sent from the sign-in host to an application's host
	sealedBinding purpose = "binding/v1"  // sent from the sign-in host to a return host
	sealedSignOut purpose = "sign-out/v1" // sent from the host where a user signed out
	sealedAccount purpose = "account/v1"  // the account cookie
	sealedCode    purpose = "code/v1"     // sent from the sign-in host to the CLI
	sealedDevice  purpose = "device/v1"   // sent to device_url and back, for one attempt
)

// maxPlain limits the size of a decrypted message, in bytes. It allows for a ticket's token plus overhead.
const maxPlain = session.MaxToken + 4096

// window returns how long a previous hand-off secret can still decrypt messages with this purpose.
func (p purpose) window() grace.Window {
	if p == sealedAccount {
		return grace.Cookie
	}
	return grace.SignIn
}

// boxes encrypts and decrypts messages with keys derived from the hand-off secret (HKDF-SHA-256, AES-256-GCM
// with random nonces).
type boxes struct {
	of map[purpose]grace.Cipher
}

// boxes returns the ciphers for a view's hand-off secret. It returns Unavailable if this node cannot decrypt
// the secret, which may be temporary.
func (l *Login) boxes(view *state.View) (*boxes, error) {
	keys, err := l.keys.Load(l.cfg.Secrets, view.Keyring, keyring.GroupProxies, keyring.SecretHandoff)
	if err != nil {
		return nil, fault.New(fault.Unavailable, "hand-off secret: %w", err)
	}
	if keys.Size() != grace.SecretSize {
		return nil, fault.New(fault.Internal, "hand-off secret: it has %d bytes, must have %d", keys.Size(),
			grace.SecretSize)
	}

	b, now := &boxes{of: map[purpose]grace.Cipher{}}, l.cfg.Now()
	for _, p := range []purpose{
		sealedRequest, sealedAttempt, sealedTicket, sealedBinding, sealedSignOut, sealedAccount, sealedCode,
		sealedDevice,
	} {
		if b.of[p], err = keys.Cipher("iapmesh/login/"+string(p), p.window(), now); err != nil {
			return nil, fault.New(fault.Internal, "hand-off key: %w", err)
		}
	}
	return b, nil
}

// seal encrypts plain and encodes it as base64url. Decrypting it requires the same purpose and context.
func (b *boxes) seal(p purpose, context string, plain []byte) string {
	return base64.RawURLEncoding.EncodeToString(b.of[p].Seal(nil, nil, plain, []byte(context)))
}

// open decrypts the output of seal. Its error is Unauthenticated and reveals nothing about the contents.
func (b *boxes) open(p purpose, context, text string) ([]byte, error) {
	plain, _, err := b.openAged(p, context, text)
	return plain, err
}

// openAged is like open, but also returns how long ago the matching secret stopped being used for encryption.
func (b *boxes) openAged(p purpose, context, text string) (plain []byte, retired time.Duration, err error) {
	bad := fault.New(fault.Unauthenticated, "%s: this mesh did not encrypt it, or it is for another purpose", p)
	if len(text) > base64.RawURLEncoding.EncodedLen(maxPlain) {
		return nil, 0, bad
	}
	sealed, err := base64.RawURLEncoding.Strict().DecodeString(text)
	if err != nil {
		return nil, 0, bad
	}
	if plain, retired, err = b.of[p].Decrypt(sealed, []byte(context)); err != nil {
		return nil, 0, bad
	}
	return plain, retired, nil
}

func (b *boxes) sealJSON(p purpose, context string, v any) (string, error) {
	plain, err := json.Marshal(v)
	if err != nil {
		return "", fault.New(fault.Internal, "seal %s: %w", p, err)
	}
	return b.seal(p, context, plain), nil
}

func (b *boxes) openJSON(p purpose, context, text string, v any) error {
	plain, err := b.open(p, context, text)
	if err != nil {
		return err
	}
	if err := json.Unmarshal(plain, v); err != nil {
		return fault.New(fault.Unauthenticated, "%s: cannot be decoded: another version of iapmesh wrote it", p)
	}
	return nil
}

// pack compresses a token so that it fits in a URL. Tokens compress well, because they are mostly base64 and
// group names. No data chosen by a third party is compressed with the token, so the length leaks nothing.
func pack(token string) ([]byte, error) {
	var out bytes.Buffer
	z, err := flate.NewWriter(&out, flate.BestCompression)
	if err == nil {
		if _, err = z.Write([]byte(token)); err == nil {
			err = z.Close()
		}
	}
	if err != nil {
		return nil, fault.New(fault.Internal, "pack a token: %w", err)
	}
	return out.Bytes(), nil
}

// unpack reverses pack. It fails if the token is longer than session.MaxToken bytes.
func unpack(packed []byte) (string, error) {
	token, err := io.ReadAll(io.LimitReader(flate.NewReader(bytes.NewReader(packed)), session.MaxToken+1))
	if err != nil || len(token) > session.MaxToken {
		return "", fault.New(fault.Unauthenticated, "ticket: cannot be decoded")
	}
	return string(token), nil
}
