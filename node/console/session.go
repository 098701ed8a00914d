package console

import (
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"github.com/go-jose/go-jose/v4"
	"google.golang.org/grpc/metadata"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// The types of what a control node signs for the console (JWS header typ). One is never taken for the other.
const (
	typeSession = "iapmesh-console-session"
	typeAttempt = "iapmesh-console-attempt"
)

const (
	// sessionLife is how long after a sign-in the identity provider is asked again, at the latest.
	sessionLife = time.Hour
	maxToken    = 4000 // bytes; it has to fit into a cookie
	// sessionMetadata is the gRPC metadata in which a console passes the session to the leader.
	sessionMetadata = "iapmesh-console-session"
)

// errExpired says that a session was in order until it expired.
var errExpired = errors.New("it has expired")

// Session is an administrator who has signed in at the console.
type Session struct {
	ID      string `json:"sid"`
	Subject string `json:"sub"` // <idp>/<subject>
	Email   string `json:"email,omitempty"`
	// Those of the user's groups that had a role at the sign-in.
	Groups   []string `json:"groups"`
	Revision string   `json:"rev"` // of the mesh at the sign-in: later revocations of the user end the session
	Expires  int64    `json:"exp"` // Unix time
	// Role is what Settings gives these groups now. It is not part of the token.
	Role keyring.AdminRole `json:"-"`
}

// SessionOfCall returns the session for which a console calls, verified by this node's own view. Errors:
// Unauthenticated; Denied if the user has no role.
func SessionOfCall(ctx context.Context, view *state.View, now time.Time) (*Session, error) {
	tokens := metadata.ValueFromIncomingContext(ctx, sessionMetadata)
	if len(tokens) != 1 {
		return nil, fault.New(fault.Unauthenticated, "the call names no session of the console")
	}
	return verifySession(view, tokens[0], now)
}

func verifySession(view *state.View, token string, now time.Time) (*Session, error) {
	s := new(Session)
	if err := open(view, typeSession, token, s); err != nil {
		return nil, err
	}
	began, err := revision.Parse(s.Revision)
	who := &identity.Identity{Subject: s.Subject, Email: s.Email}
	switch {
	case err != nil || view.Keyring.Fenced(began) || view.Keyring.RevocationOf(who, s.ID, began) != nil:
		return nil, fault.New(fault.Unauthenticated, "session of the console: it was ended")
	case now.Unix() >= s.Expires:
		return nil, fault.New(fault.Unauthenticated, "session of the console: %w", errExpired)
	}
	if s.Role = roleOf(view, s.Groups); s.Role == "" {
		return nil, fault.New(fault.Denied, "%s is in no group that has a role at the console", s.Subject)
	}
	return s, nil
}

// roleOf returns the highest role that one of these groups has; empty if none has any.
func roleOf(view *state.View, groups []string) keyring.AdminRole {
	if view.Config.Settings == nil {
		return ""
	}
	in := func(named []string) bool {
		return slices.ContainsFunc(named, func(g string) bool { return view.Config.Policy.InGroup(groups, g) })
	}
	switch console := view.Config.Settings.Console; {
	case in(console.Owners):
		return keyring.Owner
	case in(console.Operators):
		return keyring.Operator
	case in(console.Viewers):
		return keyring.Viewer
	}
	return ""
}

// sign makes a compact JWS (RFC 7515) whose kid is the node.
func sign(nodeID string, key ed25519.PrivateKey, kind string, claims any) (string, error) {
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

// open reads what a control node has signed that is trusted now. So the sessions of a control node end when
// it is revoked, and there is no shared key to replace. Errors: Unauthenticated.
func open(view *state.View, kind, token string, claims any) error {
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
