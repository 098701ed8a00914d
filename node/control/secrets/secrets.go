// Package secrets manages the keys that the mesh creates for itself: the CA, the keys that sign sessions and
// assertions, the gossip key, and the recipient group keys, which encrypt all secrets. Each key is rotated on
// a schedule, on request, and when a node that could read it is removed. A new key is used only once every
// live node has it.
package secrets

import (
	"context"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/control/rollout"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/operation"
	"github.com/iapmesh/iapmesh/node/state"
)

// Service creates and rotates the mesh's keys, and stores its secrets.
type Service struct {
	*rollout.Tracker
	Member seal.Member // decrypts the keys of the recipient groups that this node belongs to
	Random io.Reader

	// stopped maps each verify-only session key to the time when its node acknowledged that the key no longer
	// signs. Only the leader's task loop accesses it.
	stopped map[string]time.Time

	operations *operation.Runner

	surveyed     atomic.Pointer[survey]
	makeLock     sync.Once
	rotating     chan struct{} // see lockRotations
	wrapsDeleted time.Time     // guarded by rotating
}

// New returns a Service.
func New(t *rollout.Tracker, member seal.Member, random io.Reader) *Service {
	s := &Service{Tracker: t, Member: member, Random: random, stopped: map[string]time.Time{}}
	if t == nil { // t is nil only while a new mesh makes its first commit
		return s
	}

	s.operations = operation.NewRunner(t.Writer, operation.Handlers{
		operation.RotateSigningKeys: s.askForSuccessors,
		operation.RotateSSHCA:       s.continueSSHRotation,
	})
	t.AddWarningSources(s.operations.Warnings)
	return s
}

// FinishOperations is a leader task that completes signing key and SSH CA rotations that were still
// unfinished when their RPCs ended.
func (s *Service) FinishOperations(ctx context.Context, _ *state.View) error {
	return s.operations.Finish(ctx)
}

// GroupKey decrypts and returns the key of a recipient group.
func (s *Service) GroupKey(t *txn.Tx, name string) (seal.GroupKey, error) {
	group, err := t.Group(name)
	if err != nil {
		return seal.GroupKey{}, err
	}
	return s.Member.RecipientGroup(group)
}
