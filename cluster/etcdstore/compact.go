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

// etcd keeps all old values until its history is compacted, and rejects writes once it is full
// (https://etcd.io/docs/v3.6/op-guide/maintenance/). Compaction affects every key in the etcd cluster and
// cannot be undone. The leader therefore compacts only if the mesh is the cluster's only user. Otherwise it
// warns if the history is not being compacted.

const (
	compactTimeout = 10 * time.Second
	longHistory    = 100 // warn if etcd retains more than this many times Config.History revisions
)

// compactLoop periodically compacts etcd's history while this node is the leader. It runs until ctx is done.
func (s *Store) compactLoop(ctx context.Context) {
	var compacted int64 // etcd's revision at the last attempt
	for wait.Sleep(ctx, checkEvery) == nil {
		if id, _ := s.Leader(); id != s.cfg.NodeID {
			s.uncompacted.Store(false)
			continue
		}
		var err error
		if compacted, err = s.maintain(ctx, compacted); err != nil {
			s.cfg.Logger.Debug("cannot compact the history of etcd", "error", err) // Run already reports etcd outages
		}
	}
}

// maintain compacts etcd's history if enough was written since the last attempt, and warns if the history is
// too long. It takes and returns etcd's revision at the most recent attempt.
func (s *Store) maintain(ctx context.Context, last int64) (int64, error) {
	ctx, cancel := context.WithTimeout(ctx, compactTimeout)
	defer cancel()

	resp, err := s.client.Get(ctx, s.keys.head(), clientv3.WithCountOnly())
	if err != nil {
		return last, err
	}

	now, keep := resp.Header.Revision, int64(s.cfg.History)
	if now > keep && (now-last > keep/4 || now < last) { // the revision goes backward if etcd is restored
		last, err = now, s.compact(ctx, now-keep)
	}

	long := false
	if old := now - longHistory*keep; old > 0 {
		_, err := s.client.Get(ctx, s.keys.head(), clientv3.WithCountOnly(), clientv3.WithRev(old))
		long = err == nil
	}
	if was := s.uncompacted.Swap(long); long && !was {
		s.cfg.Logger.Warn("etcd will run out of space", "error", s.Uncompacted())
	}
	return last, err
}

// compact discards etcd's history before the given revision. It does not compact if etcd has keys outside the
// mesh's prefix, or if this client is not allowed to check for such keys.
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

// Uncompacted returns an error if this node is the leader and etcd's history has grown too long because
// nothing compacts it.
func (s *Store) Uncompacted() error {
	if !s.uncompacted.Load() {
		return nil
	}
	return fmt.Errorf("etcd retains more than %d old revisions and will reject writes once it is full: start "+
		"it with --auto-compaction-retention=1h", longHistory*s.cfg.History)
}
