package jwks

import (
	"crypto/x509"
	"encoding/json"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
)

// Algorithms lists the asymmetric signature algorithms of RFC 7518 and RFC 8037. It excludes "none" and
// shared-secret algorithms.
var Algorithms = []jose.SignatureAlgorithm{
	jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512, jose.ES256, jose.ES384, jose.ES512,
	jose.EdDSA,
} // read-only

// Keys holds the public keys of an issuer. It is immutable, and each fetch creates a new Keys.
type Keys struct {
	Tokens       []jose.JSONWebKey
	Certificates []*x509.Certificate // client certificate CAs; set only for a SPIFFE bundle
}

// entry holds only the JSON Web Key members needed to verify a signature. go-jose would reject a valid key
// because of other members, such as a thumbprint in a different encoding.
type entry struct {
	Type  string `json:"kty"`
	ID    string `json:"kid,omitempty"`
	Use   string `json:"use,omitempty"`
	Curve string `json:"crv,omitempty"`
	N     string `json:"n,omitempty"`
	E     string `json:"e,omitempty"`
	X     string `json:"x,omitempty"`
	Y     string `json:"y,omitempty"`
	D     string `json:"d,omitempty"` // set only in a private key
}

// Parse parses a JSON Web Key Set (RFC 7517) or, if bundle is true, a SPIFFE bundle. It skips entries that
// cannot verify a signature (RFC 7517 §5), and private keys, with which anyone could sign. It returns an
// Invalid error if no entry remains.
func Parse(document []byte, bundle bool) (*Keys, error) {
	var set struct {
		Keys []json.RawMessage `json:"keys"`
	}
	if err := json.Unmarshal(document, &set); err != nil {
		return nil, fault.New(fault.Invalid, "not a JSON Web Key Set: %w", err)
	}

	keys := &Keys{}
	for _, raw := range set.Keys {
		var e entry
		switch {
		case json.Unmarshal(raw, &e) != nil, e.D != "":
		case bundle && e.Use == "x509-svid":
			keys.addCertificate(raw)
		case bundle && e.Use == "jwt-svid", !bundle && e.Use != "enc":
			keys.addKey(e)
		}
	}

	if len(keys.Tokens)+len(keys.Certificates) == 0 {
		return nil, fault.New(fault.Invalid, "none of its %d entries is a public key for signatures "+
			"(RSA, P-256, P-384, P-521 or Ed25519)", len(set.Keys))
	}
	return keys, nil
}

func (k *Keys) addKey(e entry) {
	var key jose.JSONWebKey
	if raw, err := json.Marshal(e); err == nil && key.UnmarshalJSON(raw) == nil && key.IsPublic() {
		k.Tokens = append(k.Tokens, key)
	}
}

func (k *Keys) addCertificate(raw []byte) {
	var key jose.JSONWebKey
	if key.UnmarshalJSON(raw) == nil && len(key.Certificates) == 1 {
		k.Certificates = append(k.Certificates, key.Certificates[0])
	}
}

// verify returns the payload of a token signed by one of the keys. Key IDs are optional in both the token and
// the set. k may be nil.
func (k *Keys) verify(signed *jose.JSONWebSignature) (payload []byte, ok bool) {
	if k == nil {
		return nil, false
	}
	id := signed.Signatures[0].Header.KeyID
	for _, key := range k.Tokens {
		if id != "" && key.KeyID != "" && id != key.KeyID {
			continue
		}
		if payload, err := signed.Verify(key.Key); err == nil {
			return payload, true
		}
	}
	return nil, false
}
