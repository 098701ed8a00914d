package signins

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/iapmesh/iapmesh/node/signin/directory"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// A tombstone (see tombstones.go) revokes a sign-in only when that sign-in reaches the leader, which never
// happens if the proxy that holds it is lost. So when a provider reports a user who has no known session, the
// leader also revokes the user, provided that it knows their subject from an earlier sign-in.

const (
	// These limit the rate at which a provider's idle users are revoked, because every node stores the
	// revocations.
	idleBurst = 1000
	idleEvery = time.Second

	reasonIdle = "disabled or signed out at the identity provider"
)

// findRecentUsers returns the provider's users whose last sign-in matches one of the tombstone names. The
// result maps each subject to whether the user has a known session.
func (s *SignIns) findRecentUsers(
	ctx context.Context, provider string, names []string,
) (map[string]bool, error) {
	if len(names) == 0 {
		return nil, nil
	}
	snapshot, err := s.mirror.Snapshot(ctx)
	if err != nil {
		return nil, err
	}

	var found []*directory.Entry
	for _, name := range names {
		if subject, ok := strings.CutPrefix(name, subjectName("")); ok {
			found = append(found, snapshot.WithSubject(directory.User, subject)...)
		}
		if email, ok := strings.CutPrefix(name, emailName(provider, "")); ok {
			found = append(found, snapshot.WithAddress(directory.User, email)...)
		}
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	signedIn := map[string]bool{}
	for _, e := range found {
		if strings.HasPrefix(e.Subject, provider+"/") {
			signedIn[e.Subject] = len(s.known.ids(e.Subject)) > 0
		}
	}
	return signedIn, nil
}

// revokeRecentUsers revokes the users whose last sign-in matches one of the names. It skips the subjects in
// except, which the caller revokes. Idle users over the rate limit get only a tombstone, so that a bulk
// deactivation succeeds. Administrators are exempt from the limit, because they may have a console session.
func (s *SignIns) revokeRecentUsers(ctx context.Context, provider string, names, except []string) error {
	users, err := s.findRecentUsers(ctx, provider, names)
	if err != nil {
		return fmt.Errorf("find the reported users: %w", err)
	}

	for subject, signedIn := range users {
		var err error
		switch {
		case slices.Contains(except, subject):
		case signedIn: // signed in with a previous email address
			err = s.EndSessions(ctx, provider, Who{Subject: subject}, reasonIdle)
		case s.idleLimit.Allow(provider, s.cfg.Now()), s.isAdministrator(ctx, subject):
			_, _, err = s.cfg.Revoke(ctx, "provider/"+provider, &iapmeshv1.RevokeRequest{Value: subject,
				Reason: reasonIdle, Target: iapmeshv1.RevokeTarget_REVOKE_TARGET_USER})
		default:
			s.cfg.Logger.WarnContext(ctx, "an identity provider reported too many users without a session; a "+
				"queued sign-in of this user is ended only once it reaches the leader", "provider", provider, "subject",
				subject)
		}
		if err != nil {
			return fmt.Errorf("revoke user %s: %w", subject, err)
		}
	}
	return nil
}
