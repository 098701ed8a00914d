package etcdstore

import (
	"errors"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// A command such as `etcdctl del --prefix` reaches the watch like a commit. It is data loss, however, and
// followers that replicated it would forget the mesh for good. So the store keeps its last state, and neither
// leads nor commits until etcd has a state again.

var errNoMesh = errors.New("etcd has no mesh")

func (s *Store) noMesh() error {
	return fault.New(fault.Unavailable, "%w under the prefix %s: check store.prefix, and if the state was "+
		"deleted, restore etcd from a backup", errNoMesh, s.keys.prefix)
}

// stateLost returns an error if etcd had no mesh when Run last read it.
func (s *Store) stateLost() error {
	if err := s.trouble.Load(); err != nil && errors.Is(*err, errNoMesh) {
		return *err
	}
	return nil
}

// touches reports whether one of the events is about a key.
func (s *Store) touches(events []*clientv3.Event, key string) bool {
	return slices.ContainsFunc(events, func(e *clientv3.Event) bool { return string(e.Kv.Key) == key })
}

// continues reports whether the events of one revision are a change to the state that this node has. They are
// not if they follow a commit from another history, or if they delete the mesh.
func (s *Store) continues(events []*clientv3.Event, have *statemap.State) bool {
	deleted := 0
	for _, e := range events {
		name, gone := string(e.Kv.Key), e.Type == clientv3.EventTypeDelete
		if name == s.keys.head() && (gone || !s.head.Load().is(e.PrevKv)) || name == s.keys.epoch() && gone {
			return false
		}
		if _, data := s.keys.isData(name); data && gone {
			deleted++
		}
	}

	if deleted > 0 && deleted >= have.Len() && !s.touches(events, s.keys.head()) {
		s.wiped = events[0].Kv.ModRevision
		return false
	}
	return true
}

// stillWiped reports whether data/ was deleted and none of its keys is back. A commit that raced with the
// deletion may have added new keys.
func (s *Store) stillWiped(all []*mvccpb.KeyValue) bool {
	return s.wiped != 0 && !slices.ContainsFunc(all, func(kv *mvccpb.KeyValue) bool {
		_, data := s.keys.isData(string(kv.Key))
		return data && kv.CreateRevision < s.wiped
	})
}
