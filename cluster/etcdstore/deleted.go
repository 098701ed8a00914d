package etcdstore

import (
	"errors"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// To the watch, a command such as `etcdctl del --prefix` looks like a commit. It is really data loss, and
// followers that replicated it would permanently lose the mesh's state. The store therefore keeps its last
// state, and neither leads nor commits until the state is back in etcd.

var errNoMesh = errors.New("etcd has no mesh")

func (s *Store) noMesh() error {
	return fault.New(fault.Unavailable, "%w under the prefix %s: check store.prefix, and if the state was "+
		"deleted, restore etcd from a backup", errNoMesh, s.keys.prefix)
}

// stateLost returns an error if the mesh's state was missing from etcd when Run last read it.
func (s *Store) stateLost() error {
	if err := s.followErr.Load(); err != nil && errors.Is(*err, errNoMesh) {
		return *err
	}
	return nil
}

// touches reports whether any of the events affects key.
func (s *Store) touches(events []*clientv3.Event, key string) bool {
	return slices.ContainsFunc(events, func(e *clientv3.Event) bool { return string(e.Kv.Key) == key })
}

// continues reports whether the events of one revision can be applied to this node's state. It returns false
// if they follow a commit from a different history, or if they delete the mesh's state.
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

// stillWiped reports whether data/ was deleted and none of the deleted keys has been restored. It ignores
// newer keys, which a commit that raced with the deletion may have added.
func (s *Store) stillWiped(all []*mvccpb.KeyValue) bool {
	return s.wiped != 0 && !slices.ContainsFunc(all, func(kv *mvccpb.KeyValue) bool {
		_, data := s.keys.isData(string(kv.Key))
		return data && kv.CreateRevision < s.wiped
	})
}
