package signins

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/base64"
	"errors"
	"hash/crc32"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A grant is a user's consent to one MCP client (docs/decisions/0060). Its authorization code and refresh
// tokens are self-describing, and carry a MAC under the sign-in's key. The leader stores only a counter,
// which it uses to detect reuse of a code or token.
//
// The hand-off key changes too often to serve as the MAC key. The previous token works for another minute,
// because clients refresh concurrently and lose responses.

// GrantCodeLife is how long an authorization code can be used.
const GrantCodeLife = 2 * time.Minute

const (
	maxGrants     = 32          // per sign-in
	refreshGrace  = time.Minute // how long the previous token stays valid, for concurrent refreshes
	maxGrantToken = 4 << 10     // bytes
	maxGrantID    = 32          // bytes; also limits the attempt ID

	// grantsPrefix is the ID prefix of the record that holds a sign-in's grants. Grants are stored separately
	// because the sign-in's record is written back after a provider call, which would undo a token rotation.
	// The record is encoded as an invalid sign-in, so that it cannot be mistaken for one.
	grantsPrefix = "grants/"
)

var errGrantOver = fault.New(fault.Unauthenticated, "the grant has ended")

// SignGrant returns t as an authorization code or refresh token, signed with the sign-in's renewal key.
func SignGrant(key string, t *iapmeshv1.GrantToken) (string, error) {
	plain, err := proto.Marshal(t)
	if err != nil {
		return "", fault.New(fault.Invalid, "encode a grant: %w", err)
	}
	return withMAC(key, base64.RawURLEncoding.EncodeToString(plain)), nil
}

func withMAC(key, text string) string {
	mac := hmac.New(sha256.New, []byte(key))
	mac.Write([]byte("iapmesh/grant/v1 " + text))
	return text + "." + base64.RawURLEncoding.EncodeToString(mac.Sum(nil))
}

// ReadGrant decodes an authorization code or refresh token without verifying it; only UseGrant verifies it.
// It returns Unauthenticated if the token is malformed.
func ReadGrant(token string) (*iapmeshv1.GrantToken, error) {
	if text, _, signed := strings.Cut(token, "."); signed && len(token) <= maxGrantToken {
		t := &iapmeshv1.GrantToken{}
		plain, err := base64.RawURLEncoding.DecodeString(text)
		if err == nil && proto.Unmarshal(plain, t) == nil && keyring.ValidSessionID(t.SessionId) == nil &&
			len(t.GrantId) <= maxGrantID {
			return t, nil
		}
	}
	return nil, fault.New(fault.Unauthenticated, "it is no code or refresh token of this mesh")
}

// UseGrant exchanges an authorization code or refresh token for the next refresh token, provided that the
// sign-in is still valid. It returns Unauthenticated if the user has to consent again.
func (s *SignIns) UseGrant(
	ctx context.Context, req *iapmeshv1.UseGrantRequest,
) (*iapmeshv1.UseGrantResponse, error) {
	term, settled, err := s.leading()
	if err != nil {
		return nil, err
	}

	view := s.cfg.Views.Load()
	switch {
	case view == nil:
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	case req.Attempt == "" || len(req.Attempt) > maxGrantID:
		return nil, fault.New(fault.Invalid, "use a grant: attempt must have 1 to %d bytes", maxGrantID)
	}

	t, in, err := s.verifyGrant(ctx, view, req.Token)
	if err != nil {
		return nil, err
	}
	if consentRevoked(view, t.SessionId, t.GrantId) {
		return nil, errGrantOver
	}

	out := &iapmeshv1.UseGrantResponse{}
	out.Session, err = s.Renew(ctx, t.SessionId, t.Host, RenewalSecret(in.RenewalKey, t.Host))
	// A new leader returns Unavailable instead of ErrAskBrowser, which would make the client discard its
	// refresh token.
	if errors.Is(err, ErrAskBrowser) && !settled {
		return nil, fault.New(fault.Unavailable, "this node has just begun to lead")
	} else if err != nil {
		return nil, err
	}

	next, err := s.rotate(ctx, term, in, t, req)
	if err != nil || next == 0 {
		return out, err
	}

	t.Counter, t.Challenge, t.ExpiresAt = next, "", nil
	out.RefreshToken, err = SignGrant(in.RenewalKey, t)
	return out, err
}

// verifyGrant verifies an authorization code or refresh token. It returns the token's contents and the
// sign-in whose key signed it.
func (s *SignIns) verifyGrant(
	ctx context.Context, view *state.View, token string,
) (*iapmeshv1.GrantToken, *iapmeshv1.SignIn, error) {
	t, err := ReadGrant(token)
	if err != nil {
		return nil, nil, err
	}
	in, err := s.read(ctx, view, t.SessionId)
	text, _, _ := strings.Cut(token, ".")
	if fault.Is(err, fault.NotFound) ||
		err == nil && !hmac.Equal([]byte(token), []byte(withMAC(in.RenewalKey, text))) {
		return nil, nil, ErrOver
	}
	return t, in, err
}

// rotate records that a token was used. It returns the next token's counter, or 0 if this use ends the grant.
func (s *SignIns) rotate(
	ctx context.Context, term store.Term, in *iapmeshv1.SignIn, t *iapmeshv1.GrantToken,
	req *iapmeshv1.UseGrantRequest,
) (uint64, error) {
	defer s.lockGrants(in.SessionId)()

	view, now := s.cfg.Views.Load(), s.cfg.Now()
	if moving(view) {
		return 0, errMoving
	}

	all, err := s.read(ctx, view, grantsPrefix+in.SessionId)
	if fault.Is(err, fault.NotFound) {
		all = &iapmeshv1.SignIn{SessionId: grantsPrefix + in.SessionId, SignedInAt: in.SignedInAt,
			Identity: &iapmeshv1.UserIdentity{}}
	} else if err != nil {
		return 0, err
	}

	g, changed, err := useToken(all, t, req.Attempt, now)
	if err != nil || !changed {
		return g.GetCounter(), err
	}

	g.Client, g.Route = displayName(req.Client), displayName(t.Route)
	record, err := s.seal(view, all, resource.MaxSession)
	if err != nil {
		return 0, err
	}
	return g.Counter, s.cfg.Records.WriteRecords(ctx, store.Txn{Term: term, Puts: []store.Entry{record}})
}

// useToken updates a sign-in's grants for one use of token t, and returns the token's grant.
func useToken(
	all *iapmeshv1.SignIn, t *iapmeshv1.GrantToken, attempt string, now time.Time,
) (g *iapmeshv1.StoredGrant, changed bool, err error) {
	i := slices.IndexFunc(all.Grants, func(g *iapmeshv1.StoredGrant) bool { return g.Id == t.GrantId })
	if i < 0 && t.Counter == 0 {
		g, err = addGrant(all, t, attempt, now)
		return g, true, err
	}

	if i < 0 || all.Grants[i].Counter == 0 {
		return nil, false, errGrantOver
	}

	switch g = all.Grants[i]; {
	case t.Counter == 0 && g.Counter == 1 && g.Attempt == attempt,
		t.Counter > 0 && t.Counter == g.Counter-1 && now.Sub(g.UsedAt.AsTime()) <= refreshGrace:
		return g, false, nil
	case t.Counter == g.Counter:
		g.Counter++
	default:
		g.Counter = 0
	}

	g.UsedAt = state.Stamp(now)
	return g, true, nil
}

// addGrant creates the grant for an authorization code. If the sign-in has too many grants, it evicts an
// ended grant, or else the least recently used grant.
func addGrant(
	all *iapmeshv1.SignIn, code *iapmeshv1.GrantToken, attempt string, now time.Time,
) (*iapmeshv1.StoredGrant, error) {
	if left := code.ExpiresAt.AsTime().Sub(now); left < 0 || left > GrantCodeLife+keyring.Skew {
		return nil, fault.New(fault.Unauthenticated, "the code has expired")
	}

	if len(all.Grants) >= maxGrants {
		slices.SortFunc(all.Grants, func(a, b *iapmeshv1.StoredGrant) int {
			return cmp.Or(cmp.Compare(min(a.Counter, 1), min(b.Counter, 1)),
				a.UsedAt.AsTime().Compare(b.UsedAt.AsTime()))
		})
		i := slices.IndexFunc(all.Grants, func(g *iapmeshv1.StoredGrant) bool {
			return now.Sub(g.CodeExpiresAt.AsTime()) > keyring.Skew // the next leader's clock may be behind
		})
		if i < 0 {
			return nil, fault.New(fault.Exhausted, "the sign-in has got %d grants within minutes", maxGrants)
		}
		all.Grants = slices.Delete(all.Grants, i, i+1)
	}

	g := &iapmeshv1.StoredGrant{Id: code.GrantId, Counter: 1, UsedAt: state.Stamp(now),
		CodeExpiresAt: code.ExpiresAt, Attempt: attempt}
	all.Grants = append(all.Grants, g)
	return g, nil
}

func (s *SignIns) lockGrants(session string) (unlock func()) {
	lock := &s.rotating[crc32.ChecksumIEEE([]byte(session))%uint32(len(s.rotating))]
	lock.Lock()
	return lock.Unlock
}
