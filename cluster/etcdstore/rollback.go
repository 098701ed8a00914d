package etcdstore

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// When etcd is rolled back, it keeps its cluster ID and continues counting from the older revision. Watches
// do not fail: they wait until etcd reaches their last index again, and then deliver changes that the node
// would apply to a state that etcd no longer has. To detect this, every commit writes a unique value to the
// head key, and each node compares the head with the last value that it read.

// errRewound is returned by commits and reads after an etcd rollback, until the node has reloaded the state.
var errRewound = errors.New("etcd was restored from a backup")

// The interval and timeout of the head check, which detects an etcd rollback while the watch is idle.
const (
	checkEvery   = 2 * time.Second
	checkTimeout = 2 * time.Second
)

// head is the mod revision and value of the head key after a commit. It uniquely identifies the commit.
type head struct {
	mod   int64
	value string
}

func headOf(kv *mvccpb.KeyValue) *head { return &head{kv.ModRevision, string(kv.Value)} }

// is reports whether kv is the head written by this commit. It returns false if kv is nil.
func (h *head) is(kv *mvccpb.KeyValue) bool { return kv != nil && *h == *headOf(kv) }

// putHead returns the head update that every commit includes. The value is this node's ID and 130 random
// bits.
func (s *Store) putHead() clientv3.Op {
	return clientv3.OpPut(s.keys.head(), s.cfg.NodeID+" "+rand.Text())
}

// findHead returns the head key from a listing of the prefix, or nil if the key is missing.
func (s *Store) findHead(all []*mvccpb.KeyValue) *head {
	for _, kv := range all {
		if string(kv.Key) == s.keys.head() {
			return headOf(kv)
		}
	}
	return nil
}

func (s *Store) readHead(ctx context.Context, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, checkTimeout)
	defer cancel()

	resp, err := s.client.Get(ctx, s.keys.head(), opts...)
	if err != nil {
		return nil, fault.Wrap(fault.Unavailable, err)
	}
	return resp, nil
}

// fillPreviousHeads reads the previous head for each commit that the watch delivered without it. etcd starts
// a watch before it enables WithPrevKV, so the first events can lack the value, and would look like commits
// from a different history.
func (s *Store) fillPreviousHeads(ctx context.Context, events []*clientv3.Event) error {
	for _, e := range events {
		if e.PrevKv != nil || !e.IsModify() || string(e.Kv.Key) != s.keys.head() {
			continue
		}

		resp, err := s.readHead(ctx, clientv3.WithRev(e.Kv.ModRevision-1))
		if err != nil {
			return err
		}
		if len(resp.Kvs) > 0 {
			e.PrevKv = resp.Kvs[0]
		}
	}
	return nil
}

// check compares etcd's head with this node's head, and reports whether the watch has yet to deliver a
// commit. It returns errStateReplaced if the two histories differ before the index at which the watch
// resumes.
func (s *Store) check(ctx context.Context) (behind bool, err error) {
	resp, err := s.readHead(ctx)
	if ctx.Err() == nil {
		s.setFollowErr(err)
	}

	switch {
	case err != nil:
		return false, nil // the watch resumes when etcd is back
	case len(resp.Kvs) == 0 || resp.Header.Revision < s.next-1:
		return false, errStateReplaced
	case resp.Kvs[0].ModRevision >= s.next:
		return true, nil
	case !s.head.Load().is(resp.Kvs[0]):
		return false, errStateReplaced
	}
	return false, nil
}

// rewound reports whether etcd was rolled back, that is, whether the history that ends at last lacks the most
// recent commit that this node has read.
func (s *Store) rewound(ctx context.Context, last *head) (bool, error) {
	seen := s.head.Load()
	if seen == nil {
		return false, nil
	}
	if last.mod <= seen.mod {
		return *last != *seen, nil
	}
	resp, err := s.client.Get(ctx, s.keys.head(), clientv3.WithRev(seen.mod))
	switch {
	case errors.Is(err, rpctypes.ErrCompacted):
		return false, nil // undecidable after a compaction; the full state is reloaded anyway
	case err != nil:
		return false, err
	}
	return len(resp.Kvs) == 0 || !seen.is(resp.Kvs[0]), nil
}

// seen is the JSON content of Config.SeenFile.
type seen struct {
	Revision store.Revision `json:"revision"`
	Index    int64          `json:"index"` // the head's mod revision
	Head     string         `json:"head"`
}

// loadSeen reads SeenFile to find the last commit that this node read before it restarted.
func (s *Store) loadSeen() {
	if s.cfg.SeenFile == "" {
		return
	}
	var last seen
	err := atomicfile.ReadJSON(s.cfg.SeenFile, &last)
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	if err != nil { // not fatal: the file only helps to detect rollbacks
		s.cfg.Logger.Warn(
			"cannot read the saved etcd revision, so this node cannot detect whether etcd was restored from a "+
				"backup while it was down",
			"file", s.cfg.SeenFile, "error", err)
		return
	}
	s.saved, s.before = &head{last.Index, last.Head}, last.Revision
	s.head.Store(s.saved)
}

// saveSeen queues the current head for writing to SeenFile if the head has changed. It never blocks, because
// changes, including revocations, must keep flowing even if the disk hangs.
func (s *Store) saveSeen(to chan seen) {
	now := s.head.Load()
	if s.cfg.SeenFile == "" || now == nil || s.Revision().IsZero() || s.saved != nil && *s.saved == *now {
		return
	}
	select {
	case <-to: // drop an older value that has not been written yet
	default:
	}
	to <- seen{s.Revision(), now.mod, now.value}
	s.saved = now // a failed write is retried after the next commit
}

func (s *Store) writeSeen(from <-chan seen) {
	for last := range from {
		if err := atomicfile.WriteJSON(s.cfg.SeenFile, last); err != nil {
			s.cfg.Logger.Warn("cannot save the last etcd revision that this node has read", "error", err)
		}
	}
}

// Lacks reports whether r is a commit from a past epoch that was lost when etcd was rolled back.
func (s *Store) Lacks(r store.Revision) bool {
	e := s.epochs.Load()
	return e != nil && e.lacks(r)
}

// beginAfter starts an epoch that is greater than both this node's and etcd's, so that all nodes treat etcd's
// current state as the newer one. Any node may call it; the condition on the epoch key lets only one succeed.
// It returns errStateReplaced to make Run reload the state.
func (s *Store) beginAfter(ctx context.Context, have store.Revision, e *epochs, found store.Revision) error {
	epoch := max(have.Epoch, e.current.Epoch) + 1
	s.cfg.Logger.Error(
		"etcd was restored from a backup: later changes are lost, and the mesh continues with the restored "+
			"state",
		"read", have.String(), "etcd_has", found.String(), "epoch", epoch)
	if s.state.Current().Len() == 0 {
		s.cfg.ForgottenUntil(have)
	}

	if _, err := s.advance(ctx, e, epoch, found.Index); err != nil && !errors.Is(err, errOtherEpoch) {
		return fmt.Errorf("etcd was restored from a backup: begin epoch %d: %w", epoch, err)
	}
	return errStateReplaced
}
