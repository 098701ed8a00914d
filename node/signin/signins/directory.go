package signins

import (
	"context"
	"strings"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/identity"
	"github.com/iapmesh/iapmesh/node/signin/directory"
)

// mirrorRecords sets up the directory, and routes all writes of this node through it.
func (s *SignIns) mirrorRecords() {
	s.mirror = directory.NewMirror(directory.Config{
		Records: s.cfg.Records, Prefix: prefix, Decode: (&entryDecoder{s: s}).decode,
		Term: func() store.Term {
			term, _ := s.cfg.Leading()
			return term
		},
	})
	s.cfg.Records = s.mirror.Records()
}

func isUserRecord(id string) bool { return strings.HasPrefix(id, userPrefix) }

// storedSessions returns a snapshot of the directory. It returns an error if a session could not be loaded.
func (s *SignIns) storedSessions(ctx context.Context) (*directory.Snapshot, error) {
	snapshot, err := s.mirror.Snapshot(ctx)
	if err != nil {
		return nil, err
	}
	return snapshot, snapshot.Damage(func(id string) bool { return !isUserRecord(id) })
}

// Directory indexes the last sign-in, without secrets, of every user who signed in within KnownFor. It works
// on any control node, but only the leader is sure to be up to date. Sign-ins reported by nodes that are no
// longer trusted are omitted.
func (s *SignIns) Directory(ctx context.Context) (*directory.Users, error) {
	view := s.cfg.Views.Load()
	if view == nil {
		return nil, errNoView
	}

	snapshot, err := s.mirror.Snapshot(ctx)
	if err != nil {
		return nil, err
	}
	if err := snapshot.Damage(isUserRecord); err != nil {
		return nil, err
	}

	distrusted := map[string]bool{} // usually empty, which makes a scan of all users cheap
	for id, node := range view.Keyring.Nodes {
		if !node.TokensCount() {
			distrusted[id] = true
		}
	}

	since := s.cfg.Now().Add(-KnownFor)
	return snapshot.Users(func(e *directory.Entry) bool {
		return e.SignedInAt().After(since) && (len(distrusted) == 0 || !distrusted[e.NodeID])
	}), nil
}

// KnownUsers returns the identities of the users in the Directory.
func (s *SignIns) KnownUsers(ctx context.Context) ([]identity.Identity, error) {
	users, err := s.Directory(ctx)
	if err != nil {
		return nil, err
	}
	return directory.Identities(users.All()), nil
}

// RelatedUsers returns the KnownUsers whose subject or email address is in names, plus all users who share an
// email address with them.
func (s *SignIns) RelatedUsers(ctx context.Context, names ...string) ([]identity.Identity, error) {
	users, err := s.Directory(ctx)
	if err != nil {
		return nil, err
	}
	return directory.Identities(users.Related(names...)), nil
}

// UserOfSession returns the identity of a session's user. It returns NotFound if the sign-in is not stored.
func (s *SignIns) UserOfSession(ctx context.Context, id string) (identity.Identity, error) {
	view := s.cfg.Views.Load()
	if view == nil {
		return identity.Identity{}, errNoView
	}

	in, err := s.read(ctx, view, id)
	if fault.Is(err, fault.NotFound) {
		in, err = s.read(ctx, view, endingPrefix+id)
	}
	if err != nil {
		return identity.Identity{}, err
	}
	return IdentityOf(in.Identity), nil
}
