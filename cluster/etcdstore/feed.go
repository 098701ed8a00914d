package etcdstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	pageSize    = 256 // keys per range request
	retryFeed   = 250 * time.Millisecond
	readTimeout = 30 * time.Second // timeout for loading the full state
)

var errStateReplaced = errors.New("etcd is in another epoch, or was restored from a backup")

// errWatchAgain means that the etcd member serving the watch is unhealthy. Other members may be fine.
var errWatchAgain = errors.New("the watch must move to another etcd member")

// Run loads the state from etcd and keeps it up to date until ctx is done, then closes the store. It retries
// etcd errors instead of returning them. Run must be called only once.
func (s *Store) Run(ctx context.Context) error {
	var tasks sync.WaitGroup
	unsaved := make(chan seen, 1)
	tasks.Go(func() { s.compactLoop(ctx) })
	tasks.Go(func() { s.writeSeen(unsaved) })

	s.checks = time.NewTicker(checkEvery)
	defer s.checks.Stop()

	for ctx.Err() == nil {
		err := s.feed(ctx, unsaved)
		if ctx.Err() != nil {
			break
		}
		if errors.Is(err, rpctypes.ErrCompacted) || errors.Is(err, errStateReplaced) {
			s.cfg.Logger.Info("reloading the full state from etcd", "revision", s.Revision().String(), "reason", err)
			s.next = 0
			continue
		}

		if !errors.Is(err, errWatchAgain) {
			s.setFollowErr(err)
		}
		if s.stateLost() != nil {
			s.leader.Store(nil)
			s.endTerm(err)
		}
		if err := wait.Sleep(ctx, retryFeed); err != nil {
			break
		}
	}

	s.saveSeen(unsaved)
	close(unsaved)
	tasks.Wait()
	return s.Close()
}

// setFollowErr records whether this node can follow etcd (err is nil if it can), and logs any change.
func (s *Store) setFollowErr(err error) {
	last := s.followErr.Load()
	switch {
	case err == nil && last != nil:
		s.followErr.Store(nil)
		s.cfg.Logger.Info("etcd is reachable again", "revision", s.Revision().String())
	case err != nil && (last == nil || (*last).Error() != err.Error()):
		s.followErr.Store(&err)
		s.cfg.Logger.Warn("cannot watch etcd; retrying", "revision", s.Revision().String(), "error", err)
	}
}

// feed loads the state if necessary, then applies changes from an etcd watch. It returns the error that
// stopped the watch.
func (s *Store) feed(ctx context.Context, unsaved chan seen) error {
	if s.next == 0 {
		if _, err := s.readHead(ctx); err != nil { // detects connection problems faster than read
			return cmp.Or(s.stateLost(), err)
		}
		if err := s.read(ctx); err != nil {
			return err
		}
		s.setFollowErr(nil)
	}

	// A new watcher opens a new stream, which goes to the next member. WithRequireLeader makes a member that
	// has lost its quorum return an error instead of going silent.
	watcher := clientv3.NewWatcher(s.client)
	defer watcher.Close()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	created := make(chan clientv3.WatchChan, 1)
	go func(from int64) { // Watch blocks until a member responds
		created <- watcher.Watch(clientv3.WithRequireLeader(ctx), s.keys.prefix,
			clientv3.WithRange(s.keys.records("")), clientv3.WithRev(from),
			clientv3.WithProgressNotify(), clientv3.WithPrevKV())
	}(s.next)

	var changes clientv3.WatchChan
	var overdue <-chan time.Time // set while etcd has a commit that the watch has not delivered
	for {
		select {
		case changes = <-created:
		case resp, open := <-changes:
			if err := s.receive(ctx, resp, open); err != nil {
				return err
			}
			overdue = nil
			s.stalled.Reset()
		case <-s.checks.C:
			s.saveSeen(unsaved)
			behind, err := s.check(ctx)
			if err != nil {
				return err
			}
			if behind && overdue == nil && len(s.cfg.Client.Endpoints) > 1 {
				overdue = time.After(s.stalled.Next())
			}
		case <-overdue:
			return errWatchAgain
		case <-s.reload:
			return errStateReplaced
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// receive handles one watch response.
func (s *Store) receive(ctx context.Context, resp clientv3.WatchResponse, open bool) error {
	switch err := resp.Err(); {
	case !open:
		return fault.New(fault.Unavailable, "the etcd watch ended")
	case errors.Is(err, rpctypes.ErrNoLeader):
		return errWatchAgain // check detects the case where no member has a leader
	case err != nil:
		return err
	}

	if err := s.fillPreviousHeads(ctx, resp.Events); err != nil {
		return err
	}
	if resp.IsProgressNotify() { // Skip past idle revisions, so that compacting them does not force a reload.
		s.next = resp.Header.Revision + 1
	}
	return s.apply(resp.Events)
}

// requestReload makes Run reload the full state, because etcd is in a different epoch or was rolled back. The
// watch usually reports a new epoch by itself, but after a rollback it would keep waiting for an index far in
// the future.
func (s *Store) requestReload() {
	wait.Signal(s.reload)
}

// read loads a consistent snapshot of the full state from etcd and publishes it. It also detects and handles
// rollbacks.
func (s *Store) read(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()

	have := s.state.Current()
	if have.Revision().IsZero() && s.cfg.Bootstrap {
		if err := s.bootstrap(ctx); err != nil {
			return err
		}
	}

	var all []*mvccpb.KeyValue
	var at int64
	from, end := s.keys.prefix, s.keys.records("")
	for more := true; more; {
		page, err := s.client.Get(ctx, from, clientv3.WithRange(end), clientv3.WithLimit(pageSize),
			clientv3.WithRev(at))
		if err != nil {
			return err
		}
		at = cmp.Or(at, page.Header.Revision)
		all = append(all, page.Kvs...)
		if more = page.More && len(page.Kvs) > 0; more {
			from = string(page.Kvs[len(page.Kvs)-1].Key) + "\x00"
		}
	}

	state, epochs, currentLeader, err := s.stateOf(all)
	if err != nil {
		return err
	}
	last := s.findHead(all)
	if last == nil {
		return s.noMesh()
	}

	rewound, err := s.rewound(ctx, last)
	if err != nil {
		return err
	}

	seen := have.Revision()
	if seen.IsZero() {
		seen = s.before
	}
	lost := rewound || epochs.lacks(seen) || state.Revision().Before(seen)
	if have.Len() > 0 && (lost && state.Len() == 0 || !rewound && s.stillWiped(all)) {
		return s.noMesh()
	}
	s.wiped = 0

	if lost {
		if epochs.current.Epoch <= seen.Epoch {
			return s.beginAfter(ctx, seen, epochs, state.Revision())
		}
		// The backup may contain the leader's lease. Revoke it, or the old term would continue in the new epoch.
		if currentLeader != nil && uint64(currentLeader.term) < epochs.current.Index {
			if err := s.revoke(ctx, currentLeader.lease); err != nil {
				return fmt.Errorf("etcd was restored from a backup: end the leader's term: %w", err)
			}
			currentLeader = nil
		}
		if currentLeader == nil || currentLeader.id != s.cfg.NodeID {
			s.endTerm(errRewound)
		}
		if have.Len() > 0 {
			s.cfg.Forgotten(have.List(""))
		}
	}

	// Store the head before the epochs, because a commit that sees the epochs also reads the head.
	s.head.Store(last)
	s.epochs.Store(epochs)
	s.leader.Store(currentLeader)
	// Also publish if the state has more entries at the same revision, which happens if this node started while
	// data/ was deleted.
	if have.Revision().Before(state.Revision()) || have.Len() < state.Len() {
		s.state.Publish(state, nil)
	}
	s.next = at + 1
	return nil
}

// bootstrap writes the first epoch, unless the epoch key already exists.
func (s *Store) bootstrap(ctx context.Context) error {
	_, err := s.client.Txn(ctx).
		If(clientv3.Compare(clientv3.CreateRevision(s.keys.epoch()), "=", 0)).
		Then(clientv3.OpPut(s.keys.epoch(), strconv.Itoa(firstEpoch)), s.putHead()).
		Commit()
	return err
}

// stateOf decodes the state, the epochs and the leader from all keys under the prefix.
func (s *Store) stateOf(all []*mvccpb.KeyValue) (*statemap.State, *epochs, *leader, error) {
	var found *epochs
	var currentLeader *leader
	for _, kv := range all {
		var err error
		switch string(kv.Key) {
		case s.keys.epoch():
			if found, err = parseEpochs(kv.Value, kv.ModRevision); err != nil {
				return nil, nil, nil, err
			}
		case s.keys.leader():
			currentLeader = parseLeader(kv)
		}
	}
	if found == nil {
		return nil, nil, nil, s.noMesh()
	}

	txn := statemap.NewTxn()
	var at int64
	for _, kv := range all {
		key, data := s.keys.isData(string(kv.Key))
		if data {
			txn.Put(store.Entry{Key: key, Value: kv.Value, Revision: found.revision(kv.ModRevision)})
		}
		if data || string(kv.Key) == s.keys.head() || string(kv.Key) == s.keys.epoch() {
			at = max(at, kv.ModRevision)
		}
	}

	return txn.Commit(found.revision(at)), found, currentLeader, nil
}

// apply publishes the commits contained in events. It relies on etcd never splitting a revision across watch
// responses.
func (s *Store) apply(events []*clientv3.Event) error {
	edit := s.state.Current()
	at, txn := edit.Revision(), edit.Edit()
	var changes []store.Change

	flush := func() {
		if edit.Revision() != at {
			edit = txn.Commit(at)
			s.state.Publish(edit, changes)
			changes, txn = nil, edit.Edit()
		}
	}

	for len(events) > 0 {
		n := 1
		for n < len(events) && events[n].Kv.ModRevision == events[0].Kv.ModRevision {
			n++
		}
		group := events[:n]
		events = events[n:]

		if s.touches(group, s.keys.epoch()) || !s.touches(group, s.keys.head()) {
			flush()
		}
		if !s.continues(group, edit) {
			flush()
			return errStateReplaced
		}

		c, err := s.change(txn, group)
		if err != nil {
			return err
		}

		if at.Before(c.Revision) {
			if c.Revision.Epoch == at.Epoch {
				changes = append(changes, c)
			} // otherwise a new epoch has started, which restarts all watches
			at = c.Revision
		}
		if len(changes) == 0 {
			flush()
		}
		s.next = group[0].Kv.ModRevision + 1
	}
	flush()
	return nil
}

// change applies the events of one revision to txn, and returns the resulting Change. The Change is zero if
// the revision was not a commit.
func (s *Store) change(txn *statemap.Txn, events []*clientv3.Event) (store.Change, error) {
	commit := false
	for _, e := range events {
		switch name := string(e.Kv.Key); {
		case name == s.keys.epoch() && e.Type == clientv3.EventTypePut:
			next, err := parseEpochs(e.Kv.Value, e.Kv.ModRevision)
			if err != nil {
				return store.Change{}, err
			}
			s.epochs.Store(next)
			commit = true
		case name == s.keys.head():
			s.head.Store(headOf(e.Kv))
			commit = true
		case name == s.keys.leader() && e.Type == clientv3.EventTypePut:
			s.leader.Store(parseLeader(e.Kv))
		case name == s.keys.leader():
			s.leader.Store(nil)
		}
	}

	c := store.Change{}
	at := s.epochs.Load().revision(events[0].Kv.ModRevision)
	for _, e := range events {
		key, data := s.keys.isData(string(e.Kv.Key))
		if !data {
			continue
		}
		commit = true // even for a manual write that did not update the head
		if e.Type == clientv3.EventTypePut {
			c.Entries = append(c.Entries, store.Entry{Key: key, Value: e.Kv.Value, Revision: at})
		} else if _, exists := txn.Get(key); exists {
			c.Entries = append(c.Entries, store.Entry{Key: key, Revision: at, Deleted: true})
		}
	}

	if commit {
		c.Revision = at
	}
	slices.SortFunc(c.Entries, func(a, b store.Entry) int { return cmp.Compare(a.Key, b.Key) })
	txn.Apply(c.Entries)
	return c, nil
}

func parseLeader(kv *mvccpb.KeyValue) *leader {
	id, address, _ := strings.Cut(string(kv.Value), " ")
	return &leader{id, address, kv.CreateRevision, clientv3.LeaseID(kv.Lease)}
}
