package idp

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"crypto/x509"
	"encoding/hex"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// User is an account at the development provider. Its JSON form is used in dev.json.
type User struct {
	Username string `json:"username"` // an email address, also used as the email claim
	Password string `json:"password"`
	Name     string `json:"name"`
	// Subject is the sub claim. If empty, an opaque value like a real provider's is derived from Username.
	Subject string   `json:"subject"`
	Groups  []string `json:"groups"` // never null
	// UnverifiedEmail, if set, is used as the email claim, with email_verified set to false.
	UnverifiedEmail string `json:"-"`
}

// LogValue implements slog.LogValuer. It omits the password.
func (u User) LogValue() slog.Value {
	return slog.GroupValue(slog.String("username", u.Username), slog.String("subject", u.Subject))
}

// DefaultUsers returns ana (in engineering), bob (in finance) and mallory (in no group). New generates their
// passwords.
func DefaultUsers() []User {
	return []User{
		{Username: "ana@example.com", Name: "Ana Costa", Groups: []string{"engineering"}},
		{Username: "bob@example.com", Name: "Bob Okafor", Groups: []string{"finance"}},
		{Username: "mallory@example.com", Name: "Mallory Quint"},
	}
}

// checkPassword compares the password in constant time.
func (u User) checkPassword(password string) bool {
	want, got := sha256.Sum256([]byte(u.Password)), sha256.Sum256([]byte(password))
	return subtle.ConstantTimeCompare(want[:], got[:]) == 1
}

// completeUsers fills in defaults for the users, and rejects values that cannot be used in tokens.
func completeUsers(users []User, k *savedState) ([]User, error) {
	if len(users) == 0 {
		users = DefaultUsers()
	}

	users = slices.Clone(users)
	for i := range users {
		u := &users[i]
		if u.Username == "" {
			return nil, fault.New(fault.Invalid, "user %d: the username is missing", i)
		}

		if u.Subject == "" {
			sum := sha256.Sum256([]byte("iapmesh development user " + u.Username))
			u.Subject = "u" + hex.EncodeToString(sum[:8])
		}
		if strings.ContainsAny(u.Subject, ":/ ") { // the library separates a token's ID and subject with a colon
			return nil, fault.New(fault.Invalid, "user %s: subject %q: must not contain a colon, slash or space",
				u.Username,
				u.Subject)
		}

		for _, other := range users[:i] {
			if other.Username == u.Username || other.Subject == u.Subject {
				return nil, fault.New(fault.Invalid, "duplicate user %s", u.Username)
			}
		}

		if u.Name == "" {
			u.Name, _, _ = strings.Cut(u.Username, "@")
		}
		if u.Password == "" {
			u.Password = k.password(u.Username)
		}
		u.Groups = append([]string{}, u.Groups...) // encode as [] in tokens, never null
	}
	return users, nil
}

const keptFile = "dev-idp.json"

// savedState is the provider state that is persisted in Config.Dir.
type savedState struct {
	SigningKey string            `json:"signing_key"` // PKCS #8, PEM
	Passwords  map[string]string `json:"passwords"`

	key     *ecdsa.PrivateKey
	changed bool
}

func openKept(dir string) (*savedState, error) {
	k := &savedState{Passwords: map[string]string{}}
	if dir != "" {
		data, err := os.ReadFile(filepath.Join(dir, keptFile))
		if err == nil {
			return k, k.decode(data)
		} else if !errors.Is(err, fs.ErrNotExist) {
			return nil, err
		}
	}

	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, fmt.Errorf("generate signing key: %w", err)
	}
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, fmt.Errorf("encode signing key: %w", err)
	}

	k.key, k.changed = key, true
	k.SigningKey = string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
	return k, nil
}

func (k *savedState) decode(data []byte) error {
	if err := json.Unmarshal(data, k); err != nil {
		return fault.New(fault.Invalid, "read %s: %w", keptFile, err)
	}

	block, _ := pem.Decode([]byte(k.SigningKey))
	if block == nil {
		return fault.New(fault.Invalid, "read %s: it has no signing key", keptFile)
	}

	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		return fault.New(fault.Invalid, "read %s: signing key: %w", keptFile, err)
	}
	key, ok := parsed.(*ecdsa.PrivateKey)
	if !ok {
		return fault.New(fault.Invalid, "read %s: the signing key is not ECDSA: delete the file", keptFile)
	}

	k.key = key
	if k.Passwords == nil {
		k.Passwords = map[string]string{}
	}
	return nil
}

// password returns the user's generated password, creating one with 80 random bits on first use.
func (k *savedState) password(username string) string {
	if p, ok := k.Passwords[username]; ok {
		return p
	}
	p := strings.ToLower(rand.Text()[:16])
	k.Passwords[username], k.changed = p, true
	return p
}

func (k *savedState) save(dir string) error {
	if dir == "" || !k.changed {
		return nil
	}
	data, err := json.MarshalIndent(k, "", "  ")
	if err != nil {
		return fmt.Errorf("save provider state: %w", err)
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return fmt.Errorf("save provider state: %w", err)
	}
	if err := atomicfile.Write(filepath.Join(dir, keptFile), data, 0o600); err != nil {
		return fmt.Errorf("save provider state: %w", err)
	}
	return nil
}
