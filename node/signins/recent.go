package signins

import (
	"context"
	"fmt"
	"slices"
	"time"

	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A tombstone takes effect when its sign-in arrives, which never happens if the proxy is lost. So the leader
// also revokes a reported user who seems idle, if an earlier sign-in tells it the user's subject.

const (
	// Limits the revocations of one provider's idle users, because every node stores them.
	idleBurst = 1000
	idleEvery = time.Second

	reasonIdle = "disabled or signed out at the identity provider"
)

// recentUsers indexes the records of users' last sign-ins, so that a search decrypts nothing.
type recentUsers struct {
	byRecord map[string]recentUser
	byName   map[string][]string // record IDs, by subjectName and emailName
}

type recentUser struct {
	subject string
	names   []string
}

func newRecentUsers() *recentUsers {
	return &recentUsers{byRecord: map[string]recentUser{}, byName: map[string][]string{}}
}

// add indexes a record, unless the index already has it.
func (x *recentUsers) add(id string, k known) {
	if _, ok := x.byRecord[id]; ok {
		return
	}

	user := recentUser{subject: k.subject, names: []string{subjectName(k.subject)}}
	if k.email != "" {
		user.names = append(user.names, emailName(k.provider(), k.email))
	}

	x.byRecord[id] = user
	for _, name := range user.names {
		x.byName[name] = append(x.byName[name], id)
	}
}

func (x *recentUsers) drop(id string) {
	for _, name := range x.byRecord[id].names {
		x.byName[name] = slices.DeleteFunc(x.byName[name], func(other string) bool { return other == id })
		if len(x.byName[name]) == 0 {
			delete(x.byName, name)
		}
	}
	delete(x.byRecord, id)
}

// loadRecentUser indexes a record that an earlier leader has stored. last is nil if the record is damaged.
func (s *SignIns) loadRecentUser(id string, last *iapmeshv1.SignIn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if last != nil {
		s.recent.add(id, knownOf(last))
	}
}

// findRecentUsers returns the subjects whose last sign-in has one of the names, and whether each of them has
// a known session.
func (s *SignIns) findRecentUsers(names []string) map[string]bool {
	s.mu.Lock()
	defer s.mu.Unlock()

	signedIn := map[string]bool{}
	for _, name := range names {
		for _, id := range s.recent.byName[name] {
			subject := s.recent.byRecord[id].subject
			signedIn[subject] = len(s.known.ids[subject]) > 0
		}
	}
	return signedIn
}

// revokeRecentUsers revokes the users whose last sign-in has one of the names, except for the subjects that
// the caller revokes. Idle users over the limit have only their tombstones, so a bulk deactivation succeeds.
func (s *SignIns) revokeRecentUsers(ctx context.Context, provider string, names, except []string) error {
	for subject, signedIn := range s.findRecentUsers(names) {
		var err error
		switch {
		case slices.Contains(except, subject):
		case signedIn: // with an earlier address
			err = s.EndSessions(ctx, provider, Who{Subject: subject}, reasonIdle)
		case s.idleLimit.Allow(provider, s.cfg.Now()):
			_, _, err = s.cfg.Revoke(ctx, "provider/"+provider, &iapmeshv1.RevokeRequest{Value: subject,
				Reason: reasonIdle, Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER})
		default:
			s.cfg.Logger.WarnContext(ctx, "too many idle users reported: a queued sign-in of this user "+
				"ends only when it reaches the leader", "provider", provider, "subject", subject)
		}
		if err != nil {
			return fmt.Errorf("revoke user %s: %w", subject, err)
		}
	}
	return nil
}
