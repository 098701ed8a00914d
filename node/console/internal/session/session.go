// Package session signs and verifies the console's tokens. Each control node signs with its own key, so a
// proxy holds no key that can create a session.
package session

import (
	"crypto/ed25519"
	"encoding/json"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/signin/signins"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Token types, stored in the JWS typ header so that a token cannot be used as another type.
const (
	TypeSession = "iapmesh-console-session"
	TypeAttempt = "iapmesh-console-attempt"
	TypePending = "iapmesh-console-pending-login"
	TypeCode    = "iapmesh-console-login-code"
)

// Cookie is the name of the session cookie. The __Host- prefix keeps other hosts in the same domain from
// setting it.
const Cookie = "__Host-iapmesh_console"

const (
	maxToken = 4000 // in bytes; must fit in a cookie
	// MetadataKey is the gRPC metadata key under which a console passes the session to the leader.
	MetadataKey = "iapmesh-console-session"
)

// Session is the session of an administrator who has signed in to the console.
type Session struct {
	ID      string `json:"sid"`
	Subject string `json:"sub"` // <idp>/<subject>
	Email   string `json:"email,omitempty"`
	// Groups are the user's groups that granted a role at sign-in.
	Groups   []string `json:"groups"`
	Revision string   `json:"rev"` // mesh revision at sign-in; later revocations of the user end the session
	Expires  int64    `json:"exp"` // Unix time

	// MFATime, ACR and Device record how the user authenticated, for console.mfa, console.acr and
	// console.devices.
	MFATime int64            `json:"mfa,omitempty"` // Unix time; 0 without MFA
	ACR     []string         `json:"acr,omitempty"`
	Device  *identity.Device `json:"device,omitempty"`

	// Role is the role that Settings currently grants to these groups. It is not part of the token.
	Role keyring.AdminRole `json:"-"`
}

// Verify returns the session in a token, if the session is still valid and its user has a console role.
func Verify(view *state.View, token string, now time.Time) (*Session, error) {
	s := new(Session)
	if err := Open(view, TypeSession, token, s); err != nil {
		return nil, err
	}
	if err := s.Check(view, now); err != nil {
		return nil, err
	}
	if err := s.Role.Require(keyring.Viewer, s.Subject, "open the console"); err != nil {
		return nil, &adminsession.InvalidError{Subject: s.Subject, Email: s.Email, SessionID: s.ID, Err: err}
	}
	return s, nil
}

// Check returns an error if the session is no longer valid, and otherwise sets Role.
func (s *Session) Check(view *state.View, now time.Time) error {
	record, err := s.Proto()
	if err != nil {
		return err
	}

	s.Role, err = adminsession.Check(view, record, now)
	return err
}

// Proto converts the session to an AdminSession, the type that short-lived profiles also use.
func (s *Session) Proto() (*iapmeshv1.AdminSession, error) {
	began, err := revision.Parse(s.Revision)
	if err != nil {
		return nil, fault.New(fault.Unauthenticated, "console session: %w", err)
	}

	record := &iapmeshv1.AdminSession{Id: s.ID, Subject: s.Subject, Email: s.Email, Groups: s.Groups, Acr: s.ACR,
		Revision: state.RevisionProto(began), ExpiresAt: state.Stamp(time.Unix(s.Expires, 0)),
		Device: signins.IdentityProto(identity.Identity{Device: s.Device}).Device}
	if s.MFATime != 0 {
		record.MfaAt = state.Stamp(time.Unix(s.MFATime, 0))
	}
	return record, nil
}

// Sign returns a compact JWS (RFC 7515) of the given type, with the node's ID as the key ID. The error is
// Invalid if the token is too large.
func Sign(nodeID string, key ed25519.PrivateKey, kind string, claims any) (string, error) {
	payload, err := json.Marshal(claims)
	if err != nil {
		return "", fault.New(fault.Internal, "sign %s: %w", kind, err)
	}

	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA, Key: key},
		new(jose.SignerOptions).WithType(jose.ContentType(kind)).WithHeader("kid", nodeID))
	if err != nil {
		return "", fault.New(fault.Internal, "sign %s: %w", kind, err)
	}

	signed, err := signer.Sign(payload)
	if err != nil {
		return "", fault.New(fault.Internal, "sign %s: %w", kind, err)
	}

	token, err := signed.CompactSerialize()
	if err == nil && len(token) > maxToken {
		err = fault.New(fault.Invalid, "sign %s: %d bytes do not fit into a cookie", kind, len(token))
	}
	return token, err
}

// Open verifies that a token was signed by a currently trusted control node, and decodes its claims. Revoking
// a control node therefore ends its sessions, and there is no shared key to rotate. All errors are
// Unauthenticated.
func Open(view *state.View, kind, token string, claims any) error {
	refused := fault.New(fault.Unauthenticated, "%s: no control node of this mesh has signed it", kind)
	if view == nil || view.Problem != nil || len(token) > maxToken {
		return refused
	}

	signed, err := jose.ParseSignedCompact(token, []jose.SignatureAlgorithm{jose.EdDSA})
	if err != nil {
		return refused
	}

	header := signed.Signatures[0].Protected
	node := view.Keyring.Nodes[header.KeyID]
	if header.ExtraHeaders[jose.HeaderType] != kind || node == nil || !node.Trusted() ||
		!node.HasRole(keyring.RoleControl) {
		return refused
	}

	payload, err := signed.Verify(node.PublicKey)
	if err != nil || json.Unmarshal(payload, claims) != nil {
		return refused
	}
	return nil
}
