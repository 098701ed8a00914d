package service

import (
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/base64"
	stdjson "encoding/json"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4/json"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/session"
	"github.com/iapmesh/iapmesh/node/signin/tokencache"
	"github.com/iapmesh/iapmesh/node/state"
)

const (
	keyTokenType = "iapmesh-service+jwt"
	maxKeyToken  = 1024 // bytes
	maxKeyHeader = 128  // bytes of base64url
)

// keyClaims holds all claims of a token signed with a service key. The service's identity and the routes that
// it may call come from the key's record.
type keyClaims struct {
	Audience string `json:"aud"` // https://HOST
	IssuedAt int64  `json:"iat"`
	Expires  int64  `json:"exp"`
}

// SignToken signs a token with which a service can call host between issued and expires. It works offline.
func SignToken(key keyring.ProvisioningSecret, host string, issued, expires time.Time) (string, error) {
	header, err := stdjson.Marshal(map[string]string{"alg": "EdDSA", "typ": keyTokenType, "kid": key.ID()})
	if err != nil {
		return "", fault.New(fault.Internal, "sign a token: %w", err)
	}
	claims, err := stdjson.Marshal(keyClaims{"https://" + host, issued.Unix(), expires.Unix()})
	if err != nil {
		return "", fault.New(fault.Internal, "sign a token: %w", err)
	}
	signed := encode(header) + "." + encode(claims)
	return signed + "." + encode(ed25519.Sign(key.PrivateKey(), []byte(signed))), nil
}

func encode(b []byte) string { return base64.RawURLEncoding.EncodeToString(b) }

// sessionID derives a service's session ID from the token or certificate that it presented.
func sessionID(shown []byte) string {
	sum := sha256.Sum256(shown)
	return identity.ServiceProvider + "/" + encode(sum[:12])
}

// keyHeader returns the ID of the key that a token claims to be signed with. It returns false if the token is
// not a service key token.
func keyHeader(token string) (kid string, ok bool) {
	part, _, _ := strings.Cut(token, ".")
	if len(token) > maxKeyToken || len(part) > maxKeyHeader {
		return "", false
	}
	raw, err := session.DecodePart(part)
	var h map[string]string // exactly alg, kid and typ; no crit or jwk
	if err != nil || json.Unmarshal(raw, &h) != nil || len(h) != 3 || h["alg"] != "EdDSA" ||
		h["typ"] != keyTokenType {
		return "", false
	}
	return h["kid"], true
}

// IsKeyToken reports whether a token claims to come from SignToken. It does not verify the token.
func IsKeyToken(token string) bool {
	_, ok := keyHeader(token)
	return ok
}

// RefusedError indicates that a service is authenticated but may not make this call. Its kind is Denied.
// Session identifies the service for the audit log.
type RefusedError struct {
	Session *session.Session
	err     error
}

func (e *RefusedError) Error() string { return e.err.Error() }

// Unwrap returns the underlying error with the kind Denied.
func (e *RefusedError) Unwrap() error { return fault.Wrap(fault.Denied, e.err) }

// ByKey verifies a token that a service signed with its key, and returns the service's session. It returns
// Unauthenticated if the token is invalid, a *RefusedError if the key or the configuration does not allow
// this call, and Unavailable if the key is about to replace another key but is not active yet. Errors never
// contain the token.
func (v *Verifier) ByKey(view *state.View, call Call, token string) (*session.Session, error) {
	now := v.cfg.Now()
	e := v.signed.Get(token)
	if e == nil {
		s, err := openKeyToken(view, token, now)
		if err != nil {
			return nil, err
		}
		e = &tokencache.Entry[*session.Session]{Token: token, Value: s, Deadline: s.Expires.Add(keyring.Skew)}
		v.signed.Put(e, now)
	}
	e.Touch(now)
	if e.Value.Host != call.Host {
		return nil, provenBy(e.Value,
			refuse("the token is for https://%.100s, not for https://%s", e.Value.Host, call.Host))
	}

	s, err := Recheck(view, now, call, e.Value)
	return s, provenBy(e.Value, err)
}

// openKeyToken runs the checks whose results never change: the signature and the signed claims. Until the
// signature is verified, all errors are identical, so that they do not reveal which keys exist.
func openKeyToken(view *state.View, token string, now time.Time) (*session.Session, error) {
	unsigned := refuse("the token is not signed with a key of a service of this mesh")
	kid, ok := keyHeader(token)
	key := view.Keyring.Keys[kid]
	parts := strings.Split(token, ".")
	if !ok || key == nil || key.Service == "" || key.Proof() == nil || len(parts) != 3 {
		return nil, unsigned
	}
	payload, payloadErr := session.DecodePart(parts[1])
	signature, signatureErr := session.DecodePart(parts[2])
	if payloadErr != nil || signatureErr != nil ||
		!ed25519.Verify(key.Proof(), []byte(token[:len(parts[0])+1+len(parts[1])]), signature) {
		return nil, unsigned
	}

	s := &session.Session{Identity: identity.Service(key.Service, nil), ID: sessionID([]byte(token)),
		KID: key.ID, MintingKey: key.ID}
	if err := readKeyClaims(s, payload, now); err != nil {
		return nil, provenBy(s, err)
	}
	return s, nil
}

// readKeyClaims checks the claims of a token whose signature is valid, and adds them to its session.
func readKeyClaims(s *session.Session, payload []byte, now time.Time) error {
	var c keyClaims
	if err := json.Unmarshal(payload, &c); err != nil {
		return refuse("key %s: the token's claims cannot be read", s.KID)
	}

	host, ok := strings.CutPrefix(c.Audience, "https://")
	issued, expires := time.Unix(c.IssuedAt, 0), time.Unix(c.Expires, 0)
	switch {
	case !ok || host == "":
		return refuse("key %s: the token is for %.100q: want https://HOST", s.KID, c.Audience)
	case !expires.After(issued) || expires.Sub(issued) > keyring.MaxKeyTTL:
		return refuse("key %s: the token must expire within %v", s.KID, keyring.MaxKeyTTL)
	case now.Add(keyring.Skew).Before(issued):
		return refuse("key %s: the token was issued in the future: check the clock of the service's machine",
			s.KID)
	}

	s.Host, s.IssuedAt, s.Expires = host, issued, expires
	return nil
}

// Recheck checks whether a call that ByKey admitted may continue under another view or at a later time. It
// returns the service's session according to that view, including its groups. It returns the same errors as
// ByKey.
func Recheck(view *state.View, now time.Time, call Call, s *session.Session) (*session.Session, error) {
	if call.Route == nil {
		return nil, fault.New(fault.Internal, "a service calls: a route is required")
	}
	if err := checkValid(view, s, now); err != nil {
		return nil, err
	}

	key := view.Keyring.Keys[s.KID]
	if key == nil {
		return nil, refuse("key %s does not exist any more", s.KID)
	}
	if err := key.CheckService(now); fault.Is(err, fault.Unavailable) {
		return nil, err
	} else if err != nil {
		return nil, fault.Wrap(fault.Unauthenticated, err)
	}

	out := *s
	if end := key.CountsUntil(); end.Before(out.Expires) {
		out.Expires = end
	}

	service := view.Config.Services[key.Service]
	if service == nil {
		return nil, &RefusedError{&out, fault.New(fault.Denied, "key %s is for service %s, which the "+
			"configuration does not define", key.ID, key.Service)}
	}
	out.Identity = identity.Service(service.Name, service.Groups)
	if !call.Route.Selected(key.RouteSelector) {
		return nil, &RefusedError{&out, fault.New(fault.Denied, "key %s: routes: %s is not among %s", key.ID,
			call.Route.Name, key.RouteSelector)}
	}
	if err := key.CheckCall(call.Region, call.Source); err != nil {
		return nil, &RefusedError{&out, err}
	}
	return &out, nil
}
