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

// An etcd that is put back keeps its cluster id, counts its revisions on from the old one, and breaks no
// watch for good: a watch waits until etcd has come again to the index that it has seen, and goes on from
// there, on top of a state that etcd never had. So each commit writes a value of its own into the head, and
// each node compares.

// errRewound is why nothing is committed or read: the node is about to read everything anew.
var errRewound = errors.New("etcd was restored from a backup")

// checkEvery is how soon a quiet watch notices that etcd was put back.
const (
	checkEvery  = 2 * time.Second
	checkWithin = 2 * time.Second
)

// head is what the head key held after a commit. No two commits leave the same.
type head struct {
	mod   int64
	value string
}

func headOf(kv *mvccpb.KeyValue) *head { return &head{kv.ModRevision, string(kv.Value)} }

// is reports whether a key's value is that of this commit; nil is of none.
func (h *head) is(kv *mvccpb.KeyValue) bool { return kv != nil && *h == *headOf(kv) }

// putHead is what every commit writes: who made it, and 130 random bits.
func (s *Store) putHead() clientv3.Op {
	return clientv3.OpPut(s.keys.head(), s.cfg.NodeID+" "+rand.Text())
}

// lastOf is the last commit of all that lies under the prefix; nil if there is none.
func (s *Store) lastOf(all []*mvccpb.KeyValue) *head {
	for _, kv := range all {
		if string(kv.Key) == s.keys.head() {
			return headOf(kv)
		}
	}
	return nil
}

func (s *Store) readHead(ctx context.Context) (*clientv3.GetResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, checkWithin)
	defer cancel()

	resp, err := s.client.Get(ctx, s.keys.head())
	if err != nil {
		return nil, fault.Wrap(fault.Unavailable, err)
	}
	return resp, nil
}

// check compares etcd's head with this node's, and reports whether the watch has yet to deliver a commit. It
// returns errStateReplaced if etcd has, or lacks, a commit before the index from which this node watches.
func (s *Store) check(ctx context.Context) (behind bool, err error) {
	resp, err := s.readHead(ctx)
	if ctx.Err() == nil {
		s.note(err)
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

// rewound reports whether the history that ends with last lacks the last commit that this node has read.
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
		return false, nil // nobody can tell any more; the state is read whole in any case
	case err != nil:
		return false, err
	}
	return len(resp.Kvs) == 0 || !seen.is(resp.Kvs[0]), nil
}

// seen is what SeenFile holds.
type seen struct {
	Revision store.Revision `json:"revision"`
	Index    int64          `json:"index"` // of the head
	Head     string         `json:"head"`
}

// loadSeen reads which commit this node had read last, before it was started.
func (s *Store) loadSeen() {
	if s.cfg.SeenFile == "" {
		return
	}
	var last seen
	err := atomicfile.ReadJSON(s.cfg.SeenFile, &last)
	if errors.Is(err, fs.ErrNotExist) {
		return
	}
	if err != nil { // without it, this node knows less, and harms nothing
		s.cfg.Logger.Warn(
			"cannot read the file with the last commit that this node has read: the node cannot notice if etcd "+
				"was restored from a backup meanwhile",
			"file", s.cfg.SeenFile, "error", err)
		return
	}
	s.saved, s.before = &head{last.Index, last.Head}, last.Revision
	s.head.Store(s.saved)
}

// saveSeen has that written down, where it has changed. It does not wait: changes must go on, and revocations
// with them, while the disk hangs.
func (s *Store) saveSeen(to chan seen) {
	now := s.head.Load()
	if s.cfg.SeenFile == "" || now == nil || s.Revision().IsZero() || s.saved != nil && *s.saved == *now {
		return
	}
	select {
	case <-to: // an older one, which was not written yet
	default:
	}
	to <- seen{s.Revision(), now.mod, now.value}
	s.saved = now // a disk that refuses is asked again at the next commit
}

func (s *Store) writeSeen(from <-chan seen) {
	for last := range from {
		if err := atomicfile.WriteJSON(s.cfg.SeenFile, last); err != nil {
			s.cfg.Logger.Warn("cannot write the file with the last commit that this node has read", "error", err)
		}
	}
}

// Lacks reports whether a commit was lost with an earlier epoch, because etcd was put back.
func (s *Store) Lacks(r store.Revision) bool {
	e := s.epochs.Load()
	return e != nil && e.lacks(r)
}

// beginAfter begins an epoch that is later than all of this node's and of etcd's, so that every node takes
// the state that etcd has now for the later one. Any node may: the epoch key lets one of them through. It
// returns errStateReplaced: everything is to be read again.
func (s *Store) beginAfter(ctx context.Context, have store.Revision, e *epochs, found store.Revision) error {
	epoch := max(have.Epoch, e.current.Epoch) + 1
	s.cfg.Logger.Error(
		"etcd was restored from a backup: later changes are lost, and the mesh continues with the state that "+
			"etcd has",
		"read", have.String(), "etcd_has", found.String(), "epoch", epoch)
	if s.state.Current().Len() == 0 {
		s.cfg.ForgottenUntil(have)
	}

	if _, err := s.advance(ctx, e, epoch, found.Index); err != nil && !errors.Is(err, errOtherEpoch) {
		return fmt.Errorf("etcd was restored from a backup: begin epoch %d: %w", epoch, err)
	}
	return errStateReplaced
}
