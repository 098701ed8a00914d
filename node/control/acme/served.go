package acme

import (
	"crypto/tls"
	"encoding/json"
	"log/slog"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/mholt/acmez/v3"
	"github.com/mholt/acmez/v3/acme"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// Served provides a proxy with the certificates and ACME challenge responses in the replicated state.
type Served struct {
	opener opener
	logger *slog.Logger
	table  atomic.Pointer[table]
}

type table struct {
	secrets    map[string]*keyring.Secret  // the secrets that this table was built from, by certmagic key
	byKey      map[string]*tls.Certificate // by certmagic key of the certificate file
	byName     map[string]*tls.Certificate // by DNS name, including wildcards
	challenges []acme.Challenge
}

// NewServed returns a Served that is empty until Follow is called.
func NewServed(o opener, logger *slog.Logger) *Served {
	s := &Served{opener: o, logger: logger}
	s.table.Store(&table{})
	return s
}

// Follow loads the certificates and challenges in a view. They are being served by the time it returns.
// Follow must not be called concurrently.
func (s *Served) Follow(v *state.View) {
	old := s.table.Load()
	t := &table{secrets: map[string]*keyring.Secret{}, byKey: map[string]*tls.Certificate{},
		byName: map[string]*tls.Certificate{}}
	same := true
	for _, secret := range v.Keyring.Secrets {
		if key, ours := keyOf(secret.Name); ours &&
			secret.RecipientGroup == keyring.GroupProxies {
			t.secrets[key] = secret
			same = same && old.secrets[key] == secret
		}
	}
	if same && len(old.secrets) == len(t.secrets) {
		return
	}

	for key, secret := range t.secrets {
		if isChallenge(key) {
			var c acme.Challenge
			if value, err := s.opener.Open(v.Keyring, keyring.GroupProxies, secret.Name); err != nil ||
				json.Unmarshal(value, &c) != nil {
				s.logger.Warn("cannot read an ACME challenge", "key", key, "error", err)
				continue
			}
			t.challenges = append(t.challenges, c)
		}

		site, certificate := strings.CutSuffix(key, ".crt")
		if !certificate || t.secrets[site+".key"] == nil {
			continue
		}
		pair := old.byKey[key]
		if old.secrets[key] != secret || old.secrets[site+".key"] != t.secrets[site+".key"] {
			if next, err := s.read(v, secret.Name, t.secrets[site+".key"].Name); err == nil {
				pair = next
			} else if pair == nil { // during a renewal, the new key arrives before its certificate
				s.logger.Warn("cannot read an ACME certificate", "key", key, "error", err)
				continue
			}
		}

		t.byKey[key] = pair
		for _, name := range pair.Leaf.DNSNames {
			if have := t.byName[name]; have == nil || have.Leaf.NotAfter.Before(pair.Leaf.NotAfter) {
				t.byName[name] = pair
			}
		}
	}
	s.table.Store(t)
}

func (s *Served) read(v *state.View, certificate, key string) (*tls.Certificate, error) {
	chain, err := s.opener.Open(v.Keyring, keyring.GroupProxies, certificate)
	if err != nil {
		return nil, err
	}
	private, err := s.opener.Open(v.Keyring, keyring.GroupProxies, key)
	if err != nil {
		return nil, err
	}
	pair, err := tls.X509KeyPair(chain, private)
	return &pair, err
}

// Certificate returns the certificate for a name such as app.example.com or *.example.com, or nil if there is
// none.
func (s *Served) Certificate(name string) *tls.Certificate { return s.table.Load().byName[name] }

// Challenge returns the TLS configuration that answers a TLS-ALPN-01 challenge (RFC 8737). It returns nil if
// the handshake is not such a challenge, or if no matching challenge is pending.
func (s *Served) Challenge(hello *tls.ClientHelloInfo) *tls.Config {
	if !slices.Equal(hello.SupportedProtos, []string{acmez.ACMETLS1Protocol}) {
		return nil
	}
	for _, c := range s.table.Load().challenges {
		if c.Type != acme.ChallengeTypeTLSALPN01 || !strings.EqualFold(c.Identifier.Value, hello.ServerName) {
			continue
		}
		if certificate, err := acmez.TLSALPN01ChallengeCert(c); err == nil {
			return &tls.Config{MinVersion: tls.VersionTLS12, Certificates: []tls.Certificate{*certificate},
				NextProtos: []string{acmez.ACMETLS1Protocol}}
		}
	}
	return nil
}

// Handler answers HTTP-01 challenges (RFC 8555, section 8.3), and passes all other requests to next.
func (s *Served) Handler(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		for _, c := range s.table.Load().challenges {
			if c.Type == acme.ChallengeTypeHTTP01 && r.URL.Path == c.HTTP01ResourcePath() {
				w.Header().Set("Content-Type", "text/plain")
				_, _ = w.Write([]byte(c.KeyAuthorization))
				return
			}
		}
		next.ServeHTTP(w, r)
	})
}
