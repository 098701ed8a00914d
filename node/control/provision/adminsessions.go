package provision

import (
	"bytes"
	"cmp"
	"context"
	"crypto/ed25519"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/signin/adminsession"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxAdminSessions limits the number of stored sessions per user or service. Sessions that have been ended
// count toward the limit until they expire, because their records are needed to detect replays.
const maxAdminSessions = 250

// zonesRecorded is the maximum number of zones listed in a login's audit record.
const zonesRecorded = 10

// BeginAdminSession stores a session that a control node's console has authenticated, and issues a
// certificate for the session's key. Repeating a request returns the same session.
func (s *Service) BeginAdminSession(
	ctx context.Context, nodeID string, req *iapmeshv1.BeginAdminSessionRequest,
) (*iapmeshv1.BeginAdminSessionResponse, error) {
	csr, err := keyring.ParseCSR(req.Csr)
	if err != nil {
		return nil, err
	}
	if len(req.Session.GetProofDigest()) == 0 {
		return nil, fault.New(fault.Invalid, "session.proof_digest: is required")
	}

	wanted := proto.CloneOf(req.Session)
	wanted.PublicKey = csr.PublicKey.(ed25519.PublicKey) // ParseCSR accepts only Ed25519 keys
	wanted.Id, wanted.NodeId = keyring.AdminID(wanted.PublicKey), nodeID

	resp := new(iapmeshv1.BeginAdminSessionResponse)
	at, err := s.Act(ctx, "sign in", func(t *txn.Tx) error {
		if err := checkLogin(t, nodeID, req); err != nil {
			return err
		}

		wanted.CreatedAt = state.Stamp(t.Now)
		earlier, err := earlierSession(t.View, wanted)
		if err != nil {
			return err
		}
		session := cmp.Or(earlier, wanted)
		role, err := adminsession.Check(t.View, session, t.Now)
		if err != nil {
			return err
		}

		authority, key, err := s.Secrets.Authority(t.View)
		if err != nil {
			return err
		}
		cert, err := keyring.IssueAdmin(*authority, key, csr, keyring.AdminTemplate{Name: session.Id,
			TrustDomain: t.View.Keyring.Mesh.TrustDomain, Now: t.Now, NotAfter: session.ExpiresAt.AsTime()})
		if err != nil {
			return err
		}

		resp.Session, resp.Certificate = withRole(t.View, session, role), cert.Raw
		t.Certain = true
		if earlier == nil {
			t.Put(state.PutAdminSession(session))
			t.RecordWith(action.BeginAdminSession, loginRecord(resp.Session, role, req))
		}
		return nil
	})
	if err != nil {
		return nil, err
	}

	resp.Revision = state.RevisionProto(at)
	return resp, nil
}

// checkLogin performs the checks that apply only when an administrator session is created.
func checkLogin(t *txn.Tx, nodeID string, req *iapmeshv1.BeginAdminSessionRequest) error {
	keys, settings := t.View.Keyring, t.View.Config.Settings
	if n := keys.Nodes[nodeID]; n == nil || !n.Trusted() || !n.HasRole(keyring.RoleControl) {
		return fault.New(fault.Denied, "node %s is not a control node and cannot sign administrators in", nodeID)
	}
	if settings == nil || !settings.Console.CommandLine {
		return adminsession.ErrCommandLineOff
	}
	if err := keys.Closed(); err != nil {
		return err
	}

	// Check expiry against the leader's clock, because the same clock decides when the record of a used code or
	// token is deleted.
	if !t.Now.Before(state.Time(req.Session.ProofExpiresAt)) ||
		state.Time(req.Session.ExpiresAt).Sub(t.Now) > adminsession.MaxLife+keyring.Skew {
		return fault.New(fault.Denied, "the code or token has expired, or the control nodes' clocks differ")
	}

	if req.TokenIssuedAt == nil {
		return nil
	}
	issued := req.TokenIssuedAt.AsTime()
	switch r := keys.RevokedService(req.Session.Subject, issued); {
	case r != nil && r.Block:
		return fault.New(fault.Denied, "%s is blocked", req.Session.Subject)
	case r != nil:
		return fault.New(fault.Denied, "the tokens of %s were revoked: use a token that was issued at least a "+
			"minute after the revocation", req.Session.Subject)
	case keys.MayHaveLostToken(issued):
		return fault.New(fault.Denied, "the token was issued before the mesh was restored: request a new one")
	}
	return nil
}

// earlierSession returns the stored session if the request is a retry, and nil if a new session may be
// stored.
func earlierSession(v *state.View, wanted *iapmeshv1.AdminSession) (*iapmeshv1.AdminSession, error) {
	count := 0
	for _, other := range v.AdminSessions() {
		sameProof := bytes.Equal(other.ProofDigest, wanted.ProofDigest)
		switch {
		case sameProof && other.Subject == wanted.Subject && bytes.Equal(other.PublicKey, wanted.PublicKey):
			return other, nil
		case sameProof:
			return nil, fault.New(fault.Denied, "the token has already been used: each login needs a new one")
		case other.Subject == wanted.Subject:
			count++
		}
	}

	switch {
	case v.AdminSessions()[wanted.Id] != nil, v.Keyring.Admins[wanted.Id] != nil:
		return nil, fault.New(fault.Conflict, "the key belongs to another profile: each login needs a new key")
	case count >= maxAdminSessions:
		return nil, fault.New(fault.Exhausted, "%s has signed in %d times within an hour: reuse a profile, or "+
			"try again later", wanted.Subject, count)
	}
	return nil, nil
}

func loginRecord(
	s *iapmeshv1.AdminSession, role keyring.AdminRole, req *iapmeshv1.BeginAdminSessionRequest,
) audit.Record {
	detail := map[string]string{"role": string(role), "expires": phrase.Time(s.ExpiresAt.AsTime())}
	maps.Copy(detail, adminsession.IdentityOf(s).SignInDetail())
	if s.MfaAt != nil {
		detail["mfa_at"] = phrase.Time(s.MfaAt.AsTime())
	}
	if len(s.Zones) > 0 {
		detail["zones"] = phrase.Some(s.Zones, zonesRecorded)
	}
	if req.TokenSubject != "" {
		detail["vouched_for"] = req.TokenSubject
	}

	return audit.Record{Actor: audit.Actor{Subject: s.Subject, Email: s.Email, SessionID: s.Id},
		Decision: audit.Allow, SourceIP: req.SourceAddress, Detail: detail}
}

// withRole returns a copy of a session with its role and zones. Owners are not limited to zones.
func withRole(v *state.View, s *iapmeshv1.AdminSession, role keyring.AdminRole) *iapmeshv1.AdminSession {
	s = proto.CloneOf(s)
	s.Role = state.AdminProto(&keyring.Admin{Role: role}).Role
	if role != keyring.Owner {
		s.Zones = adminsession.ZonesOf(v.Config, s)
	}
	return s
}

// validAdminSessions returns the currently valid administrator sessions, oldest first.
func validAdminSessions(v *state.View, now time.Time) (valid []*iapmeshv1.AdminSession) {
	for _, session := range v.AdminSessions() {
		if role, err := adminsession.Check(v, session, now); err == nil {
			valid = append(valid, withRole(v, session, role))
		}
	}

	slices.SortFunc(valid, func(a, b *iapmeshv1.AdminSession) int {
		return cmp.Or(a.CreatedAt.AsTime().Compare(b.CreatedAt.AsTime()), cmp.Compare(a.Id, b.Id))
	})
	return valid
}

// pruneAdminSessions deletes the sessions that have expired, once their code or token has expired too.
func (s *Service) pruneAdminSessions(ctx context.Context, v *state.View) error {
	cutoff := s.Clock.Confirmed().Add(-keyring.Skew)
	var expired []string
	for id, session := range v.AdminSessions() {
		if session.ExpiresAt.AsTime().Before(cutoff) && session.ProofExpiresAt.AsTime().Before(cutoff) {
			expired = append(expired, id)
		}
	}

	for batch := range slices.Chunk(expired, txn.BatchSize) {
		_, err := s.Act(ctx, "prune administrator sessions", func(t *txn.Tx) error {
			t.Upkeep(action.Expiry)
			for _, id := range batch {
				t.Delete(state.PrefixAdminSession + id)
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}
