// Package operation lets the leader finish an administrative change that needs several commits, regardless of
// what happens to the request that started it.
//
// The first commit of such a change also stores an Operation, and the last commit deletes it. A change that
// fits in one commit stores nothing. The request makes the commits for as long as it is alive. After that,
// Runner.Finish makes them, on this leader or the next. Each commit reads the record and commits are
// serialized, so any number of requests and tasks can work on one operation.
//
// An operation may resume long after it was requested, so each step must check that its work is still wanted.
// See docs/decisions/0128-the-leader-finishes-long-changes.md.
package operation

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/audit/action"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Operation kinds. These values are persisted and must never change.
const (
	RevokeKey         = "revoke-key"
	SuspendKey        = "suspend-key"
	ResumeKey         = "resume-key"
	RotateSigningKeys = "rotate-signing-keys"
	RotateSSHCA       = "rotate-ssh-ca"
	EndApproved       = "end-approved"
)

// New returns an operation that is requested at the time of t. Requests with the same kind and scope get the
// same operation ID.
func New(t *txn.Tx, kind, by string, scope ...string) *iapmeshv1.Operation {
	sum := sha256.Sum256([]byte(strings.Join(scope, "\n")))
	return &iapmeshv1.Operation{
		Id: kind + "-" + hex.EncodeToString(sum[:12]), Kind: kind, By: by,
		OrderedAt: state.Stamp(t.Now), OrderedRevision: state.RevisionProto(t.View.Revision),
	}
}

// Put adds a write of op to the transaction.
func Put(t *txn.Tx, op *iapmeshv1.Operation) error {
	value, err := proto.Marshal(op)
	if err != nil {
		return fault.New(fault.Internal, "encode operation %s: %w", op.Id, err)
	}

	t.Put(store.Entry{Key: state.PrefixOperation + op.Id, Value: value})
	return nil
}

// read returns a stored operation, or nil if there is none. It guards the transaction against concurrent
// changes to the operation.
func read(t *txn.Tx, id string) (*iapmeshv1.Operation, error) {
	e, err := t.Get(state.PrefixOperation + id)
	if err != nil || e == nil {
		return nil, err
	}
	return decode(*e)
}

func decode(e store.Entry) (*iapmeshv1.Operation, error) {
	op := &iapmeshv1.Operation{}
	if err := proto.Unmarshal(e.Value, op); err != nil {
		return nil, fault.New(fault.Internal, "decode %s: %w", e.Key, err)
	}
	if e.Key != state.PrefixOperation+op.Id || int(op.Done) >= len(op.Items) {
		return nil, fault.New(fault.Internal, "decode %s: the record is inconsistent", e.Key)
	}
	return op, nil
}

// Take returns up to n of the remaining items and marks them as done.
func Take(op *iapmeshv1.Operation, n int) (batch []string, more bool) {
	left := op.Items[op.Done:]
	batch = left[:min(n, len(left))]
	op.Done += uint32(len(batch))
	return batch, len(batch) < len(left)
}

// Order validates a request within its first commit and returns the operation to perform.
type Order func(*txn.Tx) (*iapmeshv1.Operation, error)

// Step adds the next part of an operation to a commit, and reports whether work remains. Any changes that it
// makes to op are persisted.
type Step func(t *txn.Tx, op *iapmeshv1.Operation) (more bool, err error)

// Act performs one commit, like txn.Writer.Act.
type Act func(ctx context.Context, what string, decide func(*txn.Tx) error) (revision.Revision, error)

// Run tracks the work on an operation by one request, or by one round of the leader's background task.
type Run struct {
	// Op is the operation after the last commit. It is nil before a request's first commit.
	Op *iapmeshv1.Operation
	// At is the revision after the last commit.
	At revision.Revision

	runner   *Runner
	order    Order // nil in the leader's task
	commits  int
	finished bool
}

// commitsPerRound limits how long one operation can delay the leader's other tasks.
const commitsPerRound = 20

// ByTask reports whether the leader's background task, rather than a request, is running the operation.
func (r *Run) ByTask() bool { return r.order == nil }

// More reports whether the caller should call Next again.
func (r *Run) More() bool { return !r.finished && (!r.ByTask() || r.commits < commitsPerRound) }

// Detail adds continued_by=leader to an audit record's details if the background task is running the
// operation, and returns them. The actor remains the administrator who requested the operation.
func (r *Run) Detail(detail map[string]string) map[string]string {
	if r.ByTask() {
		detail["continued_by"] = "leader"
	}
	return detail
}

// Next commits one step. If an earlier request with the same scope left a stored operation, a request's first
// step resumes that operation.
func (r *Run) Next(ctx context.Context, what string, act Act, step Step) error {
	var op *iapmeshv1.Operation
	var more bool
	at, err := act(ctx, what, func(t *txn.Tx) error {
		ordered, stored, err := r.load(t)
		if err != nil {
			return err
		}

		switch {
		case stored != nil:
			op = proto.CloneOf(stored)
		case ordered != nil:
			op = ordered
		default: // another run has already finished the operation
			op, more = r.Op, false
			return nil
		}

		r.runner.register(r, op)
		if r.Op == nil {
			receipt.Checkpoint(ctx, op, &iapmeshv1.Operation{Id: op.Id}) // fall back to the ID if op is too large
		}
		if more, err = step(t, op); err != nil {
			return err
		}
		return save(t, stored, op, more)
	})
	if err != nil {
		if r.commits > 0 && !r.ByTask() {
			return fmt.Errorf("the change is only partly applied, and `iapmesh status` warns if the leader "+
				"cannot finish it: %w", err)
		}
		return err
	}

	r.Op, r.At, r.finished = op, at, !more
	r.commits++
	return nil
}

// load returns the operation that a request creates in its first commit, and the stored operation. Either may
// be nil.
func (r *Run) load(t *txn.Tx) (ordered, stored *iapmeshv1.Operation, err error) {
	id := r.Op.GetId()
	if r.Op == nil {
		if ordered, err = r.order(t); err != nil {
			return nil, nil, err
		}
		id = ordered.Id
	}

	stored, err = read(t, id)
	return ordered, stored, err
}

func save(t *txn.Tx, stored, op *iapmeshv1.Operation, more bool) error {
	if t.Writes() == 0 {
		t.Upkeep(action.Step)
	}

	switch {
	case more && !proto.Equal(stored, op):
		return Put(t, op)
	case !more && stored != nil:
		t.Delete(state.PrefixOperation + op.Id)
	}
	return nil
}

// End ends the run, leaving any unfinished work to the leader's background task.
func (r *Run) End() { r.runner.unregister(r) }
