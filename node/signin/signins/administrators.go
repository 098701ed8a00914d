package signins

import (
	"context"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/signin/directory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// keepAdministrator stores a console sign-in as the user's last sign-in. Without that record, neither SCIM
// nor "revoke user" could look up an administrator by email address if the administrator never opens an
// application.
func (s *SignIns) keepAdministrator(
	ctx context.Context, term store.Term, view *state.View, node *keyring.Node, in *iapmeshv1.SignIn,
) error {
	if !node.HasRole(keyring.RoleControl) {
		return fault.New(fault.Denied, "node %s is not a control node and has no console", node.ID)
	}

	id, err := s.lastID(view, in.Identity.Subject)
	if err != nil {
		return err
	}
	last, err := s.read(ctx, view, id)
	if err == nil && last.SignedInAt.AsTime().After(in.SignedInAt.AsTime()) {
		return nil // this sign-in was delayed in an outbox
	}

	if directory.HasGroups(in.Identity) {
		s.groups.note(view, in, true)
	}

	in.NodeId = node.ID
	in.AuthTimeSigned = last.GetAuthTimeSigned() // the console does not report AuthTimeSigned
	record, err := s.lastRecord(view, in)
	if err != nil {
		return err
	}
	return s.cfg.Records.WriteRecords(ctx, store.Txn{Term: term, Puts: []store.Entry{record}})
}

// isAdministrator reports whether a user has a CLI session, or had a role or a zone at their last sign-in.
func (s *SignIns) isAdministrator(ctx context.Context, subject string) bool {
	// Check CLI sessions first, because a later sign-in to an application may have stored only the groups that
	// policies refer to.
	view := s.cfg.Views.Load()
	for _, session := range view.AdminSessions() {
		if session.Subject == subject {
			return true
		}
	}

	who, err := s.Latest(ctx, subject)
	return err == nil && len(resource.AdminEntries(view.Config).Matching(view.Config.Policy, &who)) > 0
}
