package provision

import (
	"context"
	"time"

	"github.com/iapmesh/iapmesh/node/control/txn"
)

// userLookupTimeout keeps a slow user directory from delaying a revocation.
const userLookupTimeout = time.Second

// addEmail adds a user's email address, if known, to the audit details of an administrator's change.
// Investigators search by email address, but the request contains only the subject.
func (s *Service) addEmail(ctx context.Context, subject string, detail map[string]string) {
	if txn.Caller(ctx) == "" { // skip the lookup for bulk reports from identity providers
		return
	}

	ctx, cancel := context.WithTimeout(ctx, userLookupTimeout)
	defer cancel()
	known, _ := s.RelatedUsers(ctx, subject) // best effort: the record still names the subject
	for _, who := range known {
		if who.Subject == subject && who.Email != "" {
			detail["email"] = who.Email
		}
	}
}

// addSessionUser adds a session's user, if known, to the audit details of the session's revocation.
func (s *Service) addSessionUser(ctx context.Context, id string, detail map[string]string) {
	var subject, email string
	if v := s.Source.Load(); v != nil && v.AdminSessions()[id] != nil {
		subject, email = v.AdminSessions()[id].Subject, v.AdminSessions()[id].Email
	} else if s.UserOfSession != nil {
		ctx, cancel := context.WithTimeout(ctx, userLookupTimeout)
		defer cancel()
		who, _ := s.UserOfSession(ctx, id) // best effort: the record still names the session
		subject, email = who.Subject, who.Email
	}

	if subject != "" {
		detail["user"] = subject
	}
	if email != "" {
		detail["email"] = email
	}
}
