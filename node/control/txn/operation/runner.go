package operation

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// Handlers maps each kind of operation to a function that calls Run.Next while Run.More is true.
type Handlers map[string]func(context.Context, *Run) error

// Runner finishes the operations of one service, and warns about stuck operations.
type Runner struct {
	writer   *txn.Writer
	handlers Handlers

	mu       sync.Mutex
	running  map[*Run]*iapmeshv1.Operation // guarded by mu
	failures map[string]error              // errors from the task's last attempt, by ID; guarded by mu
}

// NewRunner returns a Runner for the operation kinds in handlers. It ignores all other kinds.
func NewRunner(w *txn.Writer, handlers Handlers) *Runner {
	return &Runner{writer: w, handlers: handlers, running: map[*Run]*iapmeshv1.Operation{}}
}

// Start starts a run for a request. The caller must call Run.End. A client's automatic retry does not create
// a new operation. It resumes the operation of the earlier attempt, or finds that it has finished.
func (r *Runner) Start(ctx context.Context, order Order) *Run {
	run, earlier := &Run{runner: r, order: order}, &iapmeshv1.Operation{}
	if _, retried := receipt.Earlier(ctx, earlier); retried && earlier.Id != "" {
		run.Op = earlier
	}
	return run
}

func (r *Runner) register(run *Run, op *iapmeshv1.Operation) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.running[run].GetId() != op.Id {
		r.running[run] = proto.CloneOf(op)
	}
}

func (r *Runner) unregister(run *Run) {
	r.mu.Lock()
	defer r.mu.Unlock()
	delete(r.running, run)
}

// isRunning reports whether a request or task is working on the operation with the given ID.
func (r *Runner) isRunning(id string) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, op := range r.running {
		if op.Id == id {
			return true
		}
	}
	return false
}

// stored lists this runner's stored operations. On error, it still returns the operations that it could read.
func (r *Runner) stored(ctx context.Context) (ops []*iapmeshv1.Operation, _ error) {
	entries, _, err := r.writer.Store.List(ctx, state.PrefixOperation)
	if err != nil {
		return nil, fmt.Errorf("list operations: %w", err)
	}

	var errs []error
	for _, e := range entries {
		op, err := decode(e)
		errs = append(errs, err)
		if r.handlers[op.GetKind()] != nil {
			ops = append(ops, op)
		}
	}
	return ops, errors.Join(errs...)
}

// Unfinished lists the operations whose last commit may be missing from this node's newest view.
func (r *Runner) Unfinished(ctx context.Context) ([]*iapmeshv1.Operation, error) {
	ops, err := r.stored(ctx)

	// Include running operations, because a run ends only after the view contains its last commit.
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, op := range r.running {
		ops = append(ops, op)
	}
	return ops, err
}

// Finish is the leader's background task. It resumes each operation that no request is working on.
func (r *Runner) Finish(ctx context.Context) error {
	ops, err := r.stored(ctx)
	errs, failures := []error{err}, map[string]error{}
	for _, op := range ops {
		if r.isRunning(op.Id) {
			continue
		}

		run := &Run{runner: r, Op: op}
		if err := r.handlers[op.Kind](txn.WithCaller(ctx, op.By), run); err != nil && ctx.Err() == nil {
			errs, failures[op.Id] = append(errs, err), err
		}
		run.End()
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	r.failures = failures
	return errors.Join(errs...)
}

// overdueAfter is the age at which an operation is reported even if no attempt has failed. The leader may not
// be running tasks at all, for example because its clock is wrong.
const overdueAfter = time.Minute

// Warnings reports the operations that have failed or are overdue.
func (r *Runner) Warnings(ctx context.Context, _ *state.View) (out []*iapmeshv1.Warning) {
	ops, _ := r.stored(ctx) // Finish logs the error

	r.mu.Lock()
	defer r.mu.Unlock()
	for _, op := range ops {
		ordered, failure := state.Time(op.OrderedAt), r.failures[op.Id]
		if failure == nil && r.writer.Now().Sub(ordered) < overdueAfter {
			continue
		}

		progress := "is still in progress"
		if failure != nil {
			progress = "is stuck: " + failure.Error()
		}
		command := phrase.Command(op.Command...)
		out = append(out, &iapmeshv1.Warning{
			Kind: iapmeshv1.WarningKind_WARNING_KIND_UNFINISHED, Subject: op.Id, Since: op.OrderedAt,
			Command: command,
			Text:    fmt.Sprintf("`%s`, which %s ran at %s, %s", command, op.By, phrase.Time(ordered), progress),
		})
	}
	return out
}
