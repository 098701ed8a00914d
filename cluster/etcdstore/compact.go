package etcdstore

import (
	"context"
	"errors"
	"fmt"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/internal/wait"
)

// etcd keeps every earlier value until somebody compacts its history, and takes no writes once it is full
// (https://etcd.io/docs/v3.6/op-guide/maintenance/). A compaction is for all keys of an etcd, and cannot be
// undone. So the leader compacts only an etcd in which the mesh is alone, and otherwise notices if nobody
// does.

const (
	compactWithin = 10 * time.Second
	longHistory   = 100 // times Config.History: a history of so many revisions is reported
)

// compactAlways keeps etcd's history short while this node leads, until ctx ends.
func (s *Store) compactAlways(ctx context.Context) {
	var compacted int64 // etcd's revision at the last attempt
	for wait.Sleep(ctx, checkEvery) == nil {
		if id, _ := s.Leader(); id != s.cfg.NodeID {
			s.uncompacted.Store(false)
			continue
		}
		var err error
		if compacted, err = s.maintain(ctx, compacted); err != nil {
			s.cfg.Logger.Debug("cannot compact the history of etcd", "error", err) // Run reports an etcd that fails
		}
	}
}

// maintain compacts if enough was written since the last attempt, whose revision it takes and returns.
func (s *Store) maintain(ctx context.Context, last int64) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, compactWithin)
	defer cancel()
	resp, err := s.client.Get(ctx, s.keys.head(), clientv3.WithCountOnly())
	if err != nil {
		return last, err
	}
	now, keep := resp.Header.Revision, int64(s.cfg.History)
	if now > keep && (now-last > keep/4 || now < last) { // it is less after a restore of etcd
		last, err = now, s.compact(ctx, now-keep)
	}
	long := false
	if old := now - longHistory*keep; old > 0 {
		_, err := s.client.Get(ctx, s.keys.head(), clientv3.WithCountOnly(), clientv3.WithRev(old))
		long = err == nil
	}
	if was := s.uncompacted.Swap(long); long && !was {
		s.cfg.Logger.Warn("etcd will fill up", "error", s.Uncompacted())
	}
	return last, err
}

// compact deletes the history before a revision, unless etcd has keys of others or does not allow to look.
func (s *Store) compact(ctx context.Context, before int64) error {
	for _, r := range [][2]string{{"\x00", s.keys.prefix}, {clientv3.GetPrefixRangeEnd(s.keys.prefix), "\x00"}} {
		others, err := s.client.Get(ctx, r[0], clientv3.WithRange(r[1]), clientv3.WithCountOnly())
		if err != nil || others.Count > 0 {
			return err
		}
	}
	if _, err := s.client.Compact(ctx, before); !errors.Is(err, rpctypes.ErrCompacted) {
		return err
	}
	return nil
}

// Uncompacted says on the leader that nobody compacts the history of etcd; nil if it is short.
func (s *Store) Uncompacted() error {
	if !s.uncompacted.Load() {
		return nil
	}
	return fmt.Errorf("etcd retains more than %d old revisions and will reject writes once it is full: start "+
		"it with --auto-compaction-retention=1h", longHistory*s.cfg.History)
}
