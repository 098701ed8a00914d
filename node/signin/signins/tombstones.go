package signins

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/signin/internal/sessionid"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A sign-in can wait in a proxy's outbox for hours, and arrive after its user was deactivated or signed out.
// So each such event leaves a tombstone: a name and a revision. A sign-in that has the name and an earlier
// revision is revoked when it arrives. See docs/decisions/0097.

const (
	// tombstonePrefix is the ID prefix of tombstone records. It is under grantsPrefix, so that a tombstone is
	// not read as a sign-in.
	tombstonePrefix = grantsPrefix + "ended/"
	tombstoneLife   = keyring.MaxSession + 2*keyring.Skew

	// These limit the rate of tombstones per provider, and of revoked late sign-ins per node.
	tombstoneBurst = 50_000
	tombstoneEvery = 200 * time.Millisecond
	// Anonymous reports have a lower limit, because anyone can send a front-channel logout with a made-up
	// session ID.
	anonymousBurst = 100
	anonymousEvery = 10 * time.Second

	reasonLate = "signed out or deactivated before the sign-in reached the leader"
)

var errNoView = fault.New(fault.Unavailable, "this node has no view of the mesh yet")

// The following functions build tombstone names.

func browserName(sessionID string) string { return "browser:" + sessionid.Browser(sessionID) }

func subjectName(subject string) string { return "subject:" + subject }

func emailName(provider, email string) string {
	return "email:" + provider + "/" + strings.ToLower(email)
}

func providerSessionName(provider, session, subject string) string {
	return fmt.Sprintf("session:%s %q %q", provider, session, subject)
}

// tombstoneNames returns the names of all tombstones that would end a sign-in. The matching mirrors
// known.matchedBy and Users.
func tombstoneNames(in *iapmeshv1.SignIn) []string {
	k := knownOf(in)
	return []string{browserName(in.SessionId), subjectName(k.subject), emailName(k.provider(), k.email),
		providerSessionName(k.provider(), k.session, ""), providerSessionName(k.provider(), k.session, k.subject)}
}

// tombstoneNames returns the names of the tombstones to write for a provider's report. A report with only a
// subject needs no tombstone, because revoking the user also covers late sign-ins.
func (who Who) tombstoneNames(provider string) []string {
	var names []string
	if who.Email != "" {
		names = append(names, emailName(provider, who.Email))
	}
	if who.Session != "" {
		names = append(names, providerSessionName(provider, who.Session, who.Subject))
	}
	if who.Session != "" && who.Subject != "" {
		names = append(names, providerSessionName(provider, "", who.Subject))
	}
	return names
}

// EndLateSignIns ends a user's sign-ins that have not reached the leader yet. As for Users, names holds user
// IDs at the provider or email addresses. It also revokes users who are not currently signed in under one of
// the names, but whose last sign-in used one of them. Call EndLateSignIns first, and then end the sessions of
// the users that Users returns.
func (s *SignIns) EndLateSignIns(ctx context.Context, provider string, names ...string) error {
	signedIn, err := s.Users(ctx, provider, names...)
	if err != nil {
		return err
	}

	var all []string
	for _, name := range names {
		if name != "" {
			all = append(all, subjectName(provider+"/"+name), emailName(provider, name))
		}
	}
	if err := s.writeProviderTombstones(ctx, provider, all, len(signedIn) > 0); err != nil {
		return err
	}
	return s.revokeRecentUsers(ctx, provider, all, signedIn)
}

// endLateSessions is like EndLateSignIns, for a report passed to EndSessions.
func (s *SignIns) endLateSessions(ctx context.Context, provider string, who Who) error {
	ids, revocations, _ := s.find(provider, who)
	anonymous := len(ids) == 0 && who == Who{Session: who.Session}
	if anonymous && !s.anonymousLimit.Allow(provider, s.cfg.Now()) {
		return nil
	}

	names := who.tombstoneNames(provider)
	if err := s.writeProviderTombstones(ctx, provider, names, len(ids) > 0); err != nil {
		return err
	}

	if who.Session != "" { // the user's other sessions continue
		return nil
	}
	return s.revokeRecentUsers(ctx, provider, names, slices.Collect(maps.Keys(revocations)))
}

// writeProviderTombstones writes a tombstone for each name, which ends the matching sign-ins up to the
// current revision. A commit must follow, so that later sign-ins have a later revision. If the user is signed
// in, the caller's revocation serves as that commit.
func (s *SignIns) writeProviderTombstones(
	ctx context.Context, provider string, names []string, signedIn bool,
) error {
	if len(names) == 0 {
		return nil
	}
	view := s.cfg.Views.Load()
	if view == nil {
		return errNoView
	}

	for range names {
		if !signedIn && !s.tombstoneLimit.Allow("provider/"+provider, s.cfg.Now()) {
			return fault.New(fault.Exhausted, "identity provider %s has reported too many users who are not "+
				"signed in: repeat this later", provider)
		}
	}

	next := view.Revision
	next.Index++
	if err := s.writeTombstones(ctx, view, next, names...); err != nil {
		return err
	}

	if signedIn || s.cfg.AdvanceRevision == nil {
		return nil
	}
	return s.cfg.AdvanceRevision(ctx, "provider/"+provider)
}

// writeTombstones stores a tombstone for each name. The tombstones end the matching sign-ins that started
// before the given revision.
func (s *SignIns) writeTombstones(
	ctx context.Context, view *state.View, before revision.Revision, names ...string,
) error {
	term, _, err := s.leading()
	if err != nil {
		return err
	}
	if moving(view) {
		return errMoving
	}

	var ids []string
	var records []store.Entry
	for _, name := range slices.Compact(slices.Sorted(slices.Values(names))) {
		id, err := s.tombstoneID(view, name)
		if err != nil {
			return err
		}
		if !s.tombstone(id).Before(before) {
			continue
		}
		record, err := s.seal(view, &iapmeshv1.SignIn{SessionId: id, Revision: state.RevisionProto(before),
			SignedInAt: state.Stamp(s.cfg.Now())}, tombstoneLife)
		if err != nil {
			return err
		}
		ids, records = append(ids, id), append(records, record)
	}

	for batch := range slices.Chunk(records, store.MaxOps) {
		if err := s.cfg.Records.WriteRecords(ctx, store.Txn{Term: term, Puts: batch}); err != nil {
			return fmt.Errorf("store a tombstone: %w", err)
		}
	}
	for _, id := range ids {
		s.noteTombstone(id, before)
	}
	return nil
}

func (s *SignIns) tombstoneID(view *state.View, name string) (string, error) {
	return s.hashedID(view, tombstonePrefix, "iapmesh/tombstone/v1 "+name)
}

// tombstone returns the revision of a tombstone, or zero if there is none.
func (s *SignIns) tombstone(id string) revision.Revision {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.tombstones[id]
}

func (s *SignIns) noteTombstone(id string, before revision.Revision) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.tombstones[id].Before(before) {
		s.tombstones[id] = before
	}
}

// loadTombstone reads a tombstone stored by an earlier leader. A corrupt record is skipped.
func (s *SignIns) loadTombstone(view *state.View, id string, stored directory.Envelope) error {
	record, err := s.open(view, id, stored)
	if fault.Is(err, fault.Unavailable) {
		return err
	}
	s.noteTombstone(id, state.RevisionOf(record.GetRevision()))
	return nil
}

// revokeIfLate revokes a sign-in that a tombstone covers, and reports whether there is such a tombstone.
func (s *SignIns) revokeIfLate(
	ctx context.Context, view *state.View, node string, in *iapmeshv1.SignIn,
) (bool, error) {
	late := false
	for _, name := range tombstoneNames(in) {
		id, err := s.tombstoneID(view, name)
		if err != nil {
			return false, err
		}
		late = late || state.RevisionOf(in.Revision).Before(s.tombstone(id))
	}
	if !late {
		return false, nil
	}

	if !revoked(view, in) {
		if !s.tombstoneLimit.Allow("node/"+node, s.cfg.Now()) {
			return true, fault.New(fault.Exhausted, "node %s has sent too many sign-ins that have ended", node)
		}
		_, _, err := s.cfg.Revoke(ctx, "leader", &iapmeshv1.RevokeRequest{Value: in.SessionId,
			Reason: reasonLate, Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_SESSION})
		if err != nil {
			return true, fmt.Errorf("revoke a late sign-in: %w", err)
		}
	}

	s.revoke(ctx, view, in)
	return true, nil
}
