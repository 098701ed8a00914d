// Package secrets keeps the keys that the mesh makes for itself: the CA, the keys that sign sessions and
// assertions, the gossip key, and the keys of the recipient groups, which encrypt all secrets. Each one is
// rotated by schedule, on request, and when a node that could read it is removed. A new key is used only
// once every live node has it.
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
	"github.com/iapmesh/iapmesh/node/internal/operation"
	"github.com/iapmesh/iapmesh/node/state"
)

// Service makes and rotates these keys.
type Service struct {
	*rollout.Tracker
	Member seal.Member // opens, as this node, the recipient groups that it is a member of
	Random io.Reader

	// Session key that verifies only → since when its node knows; leader's loop only.
	stopped map[string]time.Time

	operations *operation.Runner

	surveyed     atomic.Pointer[survey]
	makeLock     sync.Once
	rotating     chan struct{} // see lockRotations
	wrapsDeleted time.Time     // guarded by rotating
}

// New makes a Service.
func New(t *rollout.Tracker, member seal.Member, random io.Reader) *Service {
	s := &Service{Tracker: t, Member: member, Random: random, stopped: map[string]time.Time{}}
	if t == nil { // only for the first commit of a mesh
		return s
	}

	s.operations = operation.NewRunner(t.Writer, operation.Handlers{
		operation.RotateSigningKeys: s.askForSuccessors,
		operation.RotateSSHCA:       s.continueSSHRotation,
	})
	t.AddWarningSources(s.operations.Warnings)
	return s
}

// FinishOperations is the leader's task to finish the rotations of signing keys and SSH CAs whose requests
// have ended.
func (s *Service) FinishOperations(ctx context.Context, _ *state.View) error {
	return s.operations.Finish(ctx)
}

// GroupKey opens the key of a recipient group.
func (s *Service) GroupKey(t *txn.Tx, name string) (seal.GroupKey, error) {
	group, err := t.Group(name)
	if err != nil {
		return seal.GroupKey{}, err
	}
	return s.Member.RecipientGroup(group)
}
