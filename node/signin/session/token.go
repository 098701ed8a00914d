package session

import (
	"bytes"
	"crypto/ed25519"
	"encoding/base64"
	stdjson "encoding/json"
	"strings"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/json"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/offline"
	"github.com/iapmesh/iapmesh/node/state"
)

// MaxToken is the maximum size of a token in bytes, which fits in four cookies.
const MaxToken = maxChunks * chunkSize

const (
	maxHeader   = 256 // bytes of base64url
	sessionType = "iapmesh-session+jwt"
	accessType  = "iapmesh-access+jwt"
	handoffType = "iapmesh-handoff+jwt"
	handoffLife = time.Minute
)

// Purpose specifies what a token is for. A token for one purpose is refused for every other, based on both
// its typ and its audience.
type Purpose struct {
	typ, group string
	life       time.Duration // maximum lifetime
}

// Handoff returns the purpose of a ticket that transfers a sign-in from the sign-in host to a target host.
// The ticket is valid for a minute.
func Handoff(host string) Purpose { return Purpose{handoffType, host, handoffLife} }

func sessions() Purpose {
	return Purpose{sessionType, "session", resource.MaxTokenLife}
}

// access returns the purpose of an MCP client's access token for one route.
func access(route string) Purpose {
	return Purpose{accessType, "route/" + route, resource.MaxTokenLife}
}

// registered holds the JWT registered claims that every token has.
type registered struct {
	Issuer   string `json:"iss"`
	Audience string `json:"aud"`
	IssuedAt int64  `json:"iat"`
	Expires  int64  `json:"exp"`
}

// claims holds the claims of a session token.
type claims struct {
	registered
	Subject    string   `json:"sub"`
	Email      string   `json:"email,omitempty"`
	Unverified string   `json:"unverified_email,omitempty"`
	Name       string   `json:"name,omitempty"`
	Groups     []string `json:"groups,omitzero"` // [] if there are none; omitted if unknown
	Among      string   `json:"groups_among,omitempty"`
	Session    string   `json:"sid"`
	Host       string   `json:"host,omitempty"`
	AuthTime   int64    `json:"auth_time,omitempty"`
	AMR        []string `json:"amr,omitempty"`
	Revision   string   `json:"rev"`
	SignedIn   int64    `json:"signed_in"`
	Checked    int64    `json:"checked"`

	Claims map[string]string `json:"claims,omitempty"`
	ACR    []string          `json:"acr,omitempty"`
	Device *identity.Device  `json:"device,omitempty"`

	GroupsCause string `json:"groups_cause,omitempty"`

	Client  string `json:"client_id,omitempty"` // only in an access token
	Consent string `json:"consent,omitempty"`   // only in an access token

	Binding offline.Binding `json:"bind,omitzero"`
}

// opened is a token whose signature and type have been verified.
type opened struct {
	kid     string
	public  ed25519.PublicKey
	payload []byte
}

func sign(k signingKey, p Purpose, body any) (string, error) {
	payload, err := stdjson.Marshal(body)
	if err != nil {
		return "", fault.New(fault.Internal, "encode %s: %w", p.typ, err)
	}

	opts := (&jose.SignerOptions{}).WithType(jose.ContentType(p.typ)).WithHeader("krev",
		k.record.Revision.Exact())
	signer, err := jose.NewSigner(jose.SigningKey{Algorithm: jose.EdDSA,
		Key: jose.JSONWebKey{Key: k.private, KeyID: k.record.KID}}, opts)
	if err != nil {
		return "", fault.New(fault.Internal, "sign %s: %w", p.typ, err)
	}

	signed, err := signer.Sign(payload)
	if err != nil {
		return "", fault.New(fault.Internal, "sign %s: %w", p.typ, err)
	}
	token, err := signed.CompactSerialize()
	if err != nil {
		return "", fault.New(fault.Internal, "sign %s: %w", p.typ, err)
	}

	if len(token) > MaxToken {
		return "", fault.New(fault.Invalid, "%s: it has %d bytes, %d are allowed: the user is in too many "+
			"groups", p.typ, len(token),
			MaxToken)
	}
	return token, nil
}

// open checks a token's size, format, header, key and signature, cheapest first. The caller must still check
// the payload's claims.
//
// It verifies EdDSA directly (RFC 8037: Ed25519 over the token up to its last dot). With one algorithm, one
// key and exactly four known header fields, go-jose's parser would add a third to the cost and check nothing
// more.
func open(view *state.View, p Purpose, token string) (*opened, error) {
	if len(token) > MaxToken {
		return nil, invalid("token of %d bytes, at most %d", len(token), MaxToken)
	}
	parts := strings.SplitN(token, ".", 4)
	if len(parts) != 3 || len(parts[0]) > maxHeader {
		return nil, invalid("not a token")
	}

	raw, err := DecodePart(parts[0])
	if err != nil {
		return nil, err
	}
	// The header must have exactly alg, kid, krev (the revision of the key's record) and typ. In particular,
	// crit and jwk are not allowed.
	var h map[string]string
	if err := json.Unmarshal(raw, &h); err != nil || len(h) != 4 {
		return nil, invalid("header: want alg, kid, krev and typ alone")
	}
	if h["alg"] != string(jose.EdDSA) || h["typ"] != p.typ {
		return nil, invalid("header: alg %.20q and typ %.40q, want EdDSA and %s", h["alg"], h["typ"], p.typ)
	}

	kid := h["kid"]
	// Allow only the plain characters of a session ID, because kid appears in errors and logs.
	if keyring.ValidSessionID(kid) != nil {
		return nil, invalid("header: kid")
	}
	wrote, err := revision.Parse(h["krev"])
	if err != nil {
		return nil, invalid("header: krev")
	}

	key := view.Keyring.SigningKeys[kid]
	switch {
	case key == nil && view.Revision.Before(wrote):
		return nil, &UnknownKeyError{KID: kid, Newer: true, Needs: wrote}
	case key == nil:
		return nil, &UnknownKeyError{KID: kid}
	case key.Kind != keyring.SigningSession || len(key.PublicKey) != ed25519.PublicKeySize:
		return nil, invalid("signing key %s signs no sessions", kid)
	}

	payload, err := DecodePart(parts[1])
	if err != nil {
		return nil, err
	}
	signature, err := DecodePart(parts[2])
	if err != nil {
		return nil, err
	}

	public := ed25519.PublicKey(key.PublicKey)
	if !ed25519.Verify(public, []byte(token[:len(parts[0])+1+len(parts[1])]), signature) {
		return nil, invalid("signature")
	}
	return &opened{kid: kid, public: public, payload: payload}, nil
}

// DecodePart decodes a token part, accepting only canonical base64url. Go's decoder would ignore newlines and
// trailing bits, and a token with many encodings could be used to fill a cache.
func DecodePart(part string) ([]byte, error) {
	b, err := base64.RawURLEncoding.Strict().DecodeString(part)
	if err != nil || base64.RawURLEncoding.EncodedLen(len(b)) != len(part) {
		return nil, invalid("not base64url")
	}
	return b, nil
}

// check verifies the issuer, audience and lifetime, so that even a faulty node cannot mint a token that lasts
// longer than its purpose allows.
func (r registered) check(view *state.View, p Purpose, now time.Time) error {
	settings := view.Config.Settings
	issued, expires := time.Unix(r.IssuedAt, 0), time.Unix(r.Expires, 0)
	switch {
	case settings == nil || settings.Issuer == "" || r.Issuer != settings.Issuer:
		return invalid("issuer %.100q", r.Issuer)
	case r.Audience != p.group:
		return invalid("audience %.100q", r.Audience)
	case r.IssuedAt < 0 || !expires.After(issued) || expires.Sub(issued) > p.life:
		return invalid("lifetime")
	case now.Add(keyring.Skew).Before(issued):
		return invalid("issued in the future")
	case !now.Before(expires.Add(keyring.Skew)):
		return ErrExpired
	}
	return nil
}

// membership checks what a valid signature does not prove: that the signing key is still valid, and that its
// node is still trusted to mint tokens. If public is not nil, the key must also match it. Tokens from a node
// that has left stay valid until they expire, subject to inTime.
func membership(
	view *state.View, kid string, public ed25519.PublicKey,
) (*keyring.SigningKey, *keyring.Node, error) {
	key := view.Keyring.SigningKeys[kid]
	switch {
	case key == nil:
		return nil, nil, &UnknownKeyError{KID: kid}
	case key.State == keyring.SigningRevoked:
		return nil, nil, revoked("signing key %s is revoked", kid)
	case key.Kind != keyring.SigningSession || !key.Verifies():
		return nil, nil, invalid("signing key %s is %s", kid, key.State)
	case public != nil && !bytes.Equal(key.PublicKey, public):
		return nil, nil, invalid("signing key %s is another now", kid)
	}
	node, err := minterOf(view, key)
	return key, node, err
}

// minterOf returns the node of a session key, if that node's tokens are accepted.
func minterOf(view *state.View, key *keyring.SigningKey) (*keyring.Node, error) {
	node := view.Keyring.Nodes[key.Node]
	switch {
	case node == nil:
		return nil, invalid("signing key %s: node %s is unknown", key.KID, key.Node)
	case node.State == keyring.NodeRevoked, node.State == keyring.NodeQuarantined:
		return nil, revoked("minting node %s is %s", node.ID, node.State)
	case !node.TokensCount():
		return nil, invalid("minting node %s is %q", node.ID, node.State)
	case !node.HasRole(keyring.RoleProxy):
		return nil, invalid("minting node %s is no proxy", node.ID)
	}
	return node, nil
}

// inTime rejects a token that a node signed after it left the mesh, because the node may have kept its keys
// but no longer represents the mesh. It allows for clock skew. There is no such cutoff for a key that has
// only been replaced, because a node that has not learned of the successor legitimately keeps using it
// (decision 0020).
func inTime(node *keyring.Node, issued time.Time) error {
	if node.State == keyring.NodeLeft && issued.After(node.StateSince.Add(keyring.Skew)) {
		return invalid("issued by node %s after it had left the mesh", node.ID)
	}
	return nil
}
