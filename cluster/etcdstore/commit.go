package etcdstore

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"math"
	mathrand "math/rand/v2"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

var errOtherEpoch = errors.New("another epoch has begun in etcd")

// Commit implements store.Store with a single etcd transaction. Any control node can commit; only t.Term
// fences off a former leader.
func (s *Store) Commit(ctx context.Context, t store.Txn) (store.Revision, error) {
	if err := t.Validate(); err != nil {
		return store.Revision{}, err
	}
	e := s.epochs.Load()
	if e == nil {
		return store.Revision{}, fault.New(fault.Unavailable, "commit: this node has not read etcd's state yet")
	}
	if err := s.stateLost(); err != nil {
		return store.Revision{}, fmt.Errorf("commit: %w", err)
	}

	// Require that the epoch is unchanged, because the returned revision includes it.
	conditions := []clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(s.keys.epoch()), "=",
		int64(e.current.Index))}
	reasons := []clientv3.Op{
		clientv3.OpGet(s.keys.epoch(), clientv3.WithKeysOnly()),
		clientv3.OpGet(s.keys.head(), clientv3.WithKeysOnly()),
		clientv3.OpGet(s.keys.leader(), clientv3.WithKeysOnly()),
	}

	seen := s.head.Load()
	// Require that the head is at least as new as the one last read. An older head means that etcd was rolled
	// back.
	conditions = append(conditions, clientv3.Compare(clientv3.ModRevision(s.keys.head()), ">", seen.mod-1))
	if t.Term != 0 {
		if t.Term > math.MaxInt64 {
			return store.Revision{}, fault.New(fault.Conflict, "commit under term %d, which has no leader", t.Term)
		}
		conditions = append(conditions, clientv3.Compare(clientv3.CreateRevision(s.keys.leader()),
			"=", int64(t.Term)))
	}

	for _, g := range t.Guards {
		if g.Revision.Index > math.MaxInt64 || !g.Revision.IsZero() &&
			e.revision(int64(g.Revision.Index)) != g.Revision {
			return store.Revision{}, fault.New(fault.Conflict,
				"commit: key %q was not last written at %v: that revision is from another epoch", g.Key, g.Revision)
		}
		conditions = append(conditions, clientv3.Compare(clientv3.ModRevision(s.keys.data(g.Key)),
			"=", int64(g.Revision.Index)))
		reasons = append(reasons, clientv3.OpGet(s.keys.data(g.Key), clientv3.WithKeysOnly()))
	}

	writes := make([]clientv3.Op, 0, len(t.Puts)+len(t.Deletes)+1)
	for _, p := range t.Puts {
		writes = append(writes, clientv3.OpPut(s.keys.data(p.Key), string(p.Value)))
	}
	for _, key := range t.Deletes {
		writes = append(writes, clientv3.OpDelete(s.keys.data(key)))
	}
	writes = append(writes, s.putHead())

	resp, err := s.commit(ctx, conditions, writes, reasons)
	if err != nil {
		return store.Revision{}, err
	}

	if !resp.Succeeded {
		err := conditionError(t, e, seen, resp)
		if errors.Is(err, errOtherEpoch) || errors.Is(err, errRewound) {
			s.requestReload()
		}
		return store.Revision{}, err
	}
	return store.Revision{Epoch: e.current.Epoch, Index: uint64(resp.Header.Revision)}, nil
}

// AdvanceEpoch starts a new epoch, which restarts all watches. It is used after a restore, a recovery or a
// change of storage engine. It returns Conflict if epoch is not greater than the current epoch.
func (s *Store) AdvanceEpoch(ctx context.Context, epoch uint64) (store.Revision, error) {
	return s.advance(ctx, s.epochs.Load(), epoch, 0)
}

// advance starts a new epoch after e.current. end is the last surviving index of the old epoch, or 0 if no
// commits were lost. It returns Conflict if another epoch has started since e was read.
func (s *Store) advance(ctx context.Context, e *epochs, epoch, end uint64) (store.Revision, error) {
	switch {
	case epoch == 0:
		return store.Revision{}, fault.New(fault.Invalid, "epoch 0 is not valid: the first one is %d", firstEpoch)
	case e == nil:
		return store.Revision{}, fault.New(fault.Unavailable, "begin an epoch: this node has not read etcd's "+
			"state yet")
	case epoch <= e.current.Epoch:
		return store.Revision{}, fault.New(fault.Conflict, "epoch %d is not after the current epoch %d", epoch,
			e.current.Epoch)
	case len(e.past)+2 > maxEpochs:
		return store.Revision{}, fault.New(fault.Exhausted, "too many epochs: at most %d", maxEpochs)
	}

	resp, err := s.commit(ctx,
		[]clientv3.Cmp{clientv3.Compare(clientv3.ModRevision(s.keys.epoch()), "=", int64(e.current.Index))},
		[]clientv3.Op{clientv3.OpPut(s.keys.epoch(), e.next(epoch, end)), s.putHead()}, nil)
	if err != nil {
		return store.Revision{}, err
	}
	if !resp.Succeeded {
		s.requestReload()
		return store.Revision{}, fault.New(fault.Conflict, "%w after %d", errOtherEpoch, e.current.Epoch)
	}

	return store.Revision{Epoch: epoch, Index: uint64(resp.Header.Revision)}, nil
}

// commitSlots is the number of keys that hold the IDs of recent commits.
const commitSlots = 256

// commit applies a transaction at most once, no matter how often failover resends it. The transaction writes
// a random ID to a slot, on the condition that the slot has not changed since before the first attempt. After
// one attempt is applied, all other attempts therefore fail and find the ID in the slot.
//
// If the transaction succeeded, the response header holds the revision at which it was applied.
func (s *Store) commit(
	ctx context.Context, conditions []clientv3.Cmp, writes, reasons []clientv3.Op,
) (*clientv3.TxnResponse, error) {
	ctx, cancel := s.withRequestTimeout(ctx)
	defer cancel()

	id, before := rand.Text(), int64(0)
	if seen := s.head.Load(); seen != nil {
		before = seen.mod
	}

	for {
		slot := s.keys.slot(mathrand.IntN(commitSlots)) //nolint:gosec // the choice is not a secret
		var d delivery
		resp, err := s.send(ctx, &d,
			append(slices.Clip(conditions), clientv3.Compare(clientv3.ModRevision(slot), "<", before+1)),
			append(slices.Clip(writes), clientv3.OpPut(slot, id)),
			append(slices.Clip(reasons), clientv3.OpGet(slot)))
		if err != nil || resp.Succeeded {
			return resp, err
		}

		found := resp.Responses[len(reasons)].GetResponseRange().GetKvs()
		resp.Responses = resp.Responses[:len(reasons)]
		switch {
		case len(found) == 1 && string(found[0].Value) == id:
			resp.Succeeded, resp.Header.Revision = true, found[0].ModRevision
			return resp, nil
		case d.unanswered:
			return nil, fmt.Errorf("%w: an etcd member did not respond", store.ErrInDoubt)
		case len(found) == 0 || found[0].ModRevision <= before:
			return resp, nil // one of the caller's conditions has failed
		}
		before = resp.Header.Revision // a concurrent commit has used the slot
	}
}

// send sends a write transaction to etcd. The error wraps store.ErrInDoubt if the write may have been
// applied.
func (s *Store) send(
	ctx context.Context, d *delivery, conditions []clientv3.Cmp, writes, reasons []clientv3.Op,
) (*clientv3.TxnResponse, error) {
	if err := s.checkOpen(ctx); err != nil {
		return nil, err // nothing was sent, so the outcome is not in doubt
	}

	start := time.Now()
	resp, err := s.client.Txn(withDelivery(ctx, d)).If(conditions...).Then(writes...).Else(reasons...).Commit()
	switch {
	case err != nil && d.unanswered:
		return nil, fmt.Errorf("%w: etcd: %w", store.ErrInDoubt, err)
	case d.unserved:
		return nil, fault.New(fault.Unavailable, "commit: etcd: %w", err)
	case err != nil:
		return nil, txnError(err)
	case resp.Succeeded:
		s.commitSeconds.Observe(time.Since(start).Seconds())
	}
	return resp, nil
}

// withRequestTimeout adds a timeout to an etcd request, because the etcd client otherwise waits indefinitely
// for a connection. When the timeout expires, a leader that cannot reach etcd has already lost its lease, and
// the caller should try the next leader.
func (s *Store) withRequestTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, 3*s.cfg.LeaseTTL)
}

// txnError classifies the error of a transaction that was sent to etcd. The result wraps store.ErrInDoubt
// unless etcd explicitly rejected the transaction.
func txnError(err error) error {
	// When etcd is full, it may apply a write even though it returns ErrNoSpace. See
	// https://etcd.io/docs/v3.6/op-guide/maintenance/.
	if errors.Is(err, rpctypes.ErrNoSpace) {
		return fmt.Errorf("%w: %w", store.ErrInDoubt, explainNoSpace(err))
	}
	var refused rpctypes.EtcdError
	code := status.Code(err)
	if errors.As(err, &refused) {
		code = refused.Code()
	}
	switch code {
	case codes.InvalidArgument, codes.ResourceExhausted, codes.PermissionDenied, codes.Unauthenticated,
		codes.Unimplemented:
		return fault.New(fault.FromCode(code), "commit: etcd: %w", err)
	}
	return fmt.Errorf("%w: %w", store.ErrInDoubt, err)
}

// explainNoSpace adds recovery instructions to etcd's NOSPACE error. It returns other errors unchanged.
func explainNoSpace(err error) error {
	if !errors.Is(err, rpctypes.ErrNoSpace) {
		return err
	}
	return fmt.Errorf("etcd is full (NOSPACE): compact and defragment it, then disarm its alarm: %w", err)
}

// conditionError returns an error that describes which condition of a transaction failed. resp must contain
// reads of the epoch, head and leader keys, followed by the guarded keys.
func conditionError(t store.Txn, e *epochs, seen *head, resp *clientv3.TxnResponse) error {
	if len(resp.Responses) != len(t.Guards)+3 {
		return fault.New(fault.Internal, "commit: etcd answered %d of %d reads", len(resp.Responses),
			len(t.Guards)+3)
	}

	if mod, _ := revisions(resp, 0); uint64(mod) != e.current.Index {
		return fault.New(fault.Conflict, "commit: %w after %d", errOtherEpoch, e.current.Epoch)
	}
	if mod, _ := revisions(resp, 1); mod < seen.mod {
		return fault.New(fault.Unavailable, "commit: %w: it ends at index %d, this node has read %d; try again",
			errRewound, mod, seen.mod)
	}
	if _, create := revisions(resp, 2); t.Term != 0 && uint64(create) != uint64(t.Term) {
		return fault.New(fault.Conflict, "commit under term %d: the current term is %d", t.Term, create)
	}

	for i, g := range t.Guards {
		if mod, _ := revisions(resp, i+3); uint64(mod) != g.Revision.Index {
			return fault.New(fault.Conflict, "commit: key %q was last written at %s, not %s", g.Key,
				written(uint64(mod)), written(g.Revision.Index))
		}
	}
	return fault.New(fault.Conflict, "commit: a condition failed")
}

// revisions returns the mod and create revisions of the i-th key read in resp, or zeros if the key is absent.
func revisions(resp *clientv3.TxnResponse, i int) (mod, create int64) {
	if kvs := resp.Responses[i].GetResponseRange().GetKvs(); len(kvs) == 1 {
		return kvs[0].ModRevision, kvs[0].CreateRevision
	}
	return 0, 0
}

func written(index uint64) string {
	if index == 0 {
		return "no revision (absent)"
	}
	return fmt.Sprint("index ", index)
}

// Sync implements store.Store with a linearizable read of the head key.
func (s *Store) Sync(ctx context.Context) (store.Revision, error) {
	if err := s.checkOpen(ctx); err != nil {
		return store.Revision{}, err
	}

	request, cancel := s.withRequestTimeout(ctx)
	defer cancel()
	seen := s.head.Load()
	resp, err := s.client.Txn(request).Then(clientv3.OpGet(s.keys.epoch()),
		clientv3.OpGet(s.keys.head(), clientv3.WithKeysOnly())).Commit()
	if err != nil {
		if ctx.Err() != nil {
			return store.Revision{}, ctx.Err()
		}
		return store.Revision{}, fault.New(fault.Unavailable, "sync: etcd: %w", err)
	}

	epoch, head := resp.Responses[0].GetResponseRange().GetKvs(), resp.Responses[1].GetResponseRange().GetKvs()
	if len(epoch) != 1 || len(head) != 1 {
		return store.Revision{}, fmt.Errorf("sync: %w", s.noMesh())
	}
	e, err := parseEpochs(epoch[0].Value, epoch[0].ModRevision)
	if err != nil {
		return store.Revision{}, err
	}

	if local := s.epochs.Load(); local != nil && local.current != e.current {
		s.requestReload()
	} else if seen != nil && head[0].ModRevision < seen.mod {
		s.requestReload()
		return store.Revision{}, fault.New(fault.Unavailable, "sync: %w; try again", errRewound)
	}
	return e.revision(head[0].ModRevision), nil
}

// QuorumRound blocks until local reads reflect every commit made before the call.
func (s *Store) QuorumRound(ctx context.Context) error {
	at, err := s.Sync(ctx)
	if err != nil {
		return err
	}
	return s.Wait(ctx, at)
}

// checkOpen returns an error if ctx is done or the store is closed.
func (s *Store) checkOpen(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-s.closed:
		return fault.New(fault.Unavailable, "the store is closed")
	default:
		return nil
	}
}
