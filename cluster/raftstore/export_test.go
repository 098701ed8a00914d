package raftstore

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
)

// WithDisk wraps the member's log store, so that a test can inject faults.
func WithDisk(c Config, wrap func(raft.LogStore) raft.LogStore) Config {
	c.wrapLog = wrap
	return c
}

// NewHCLogger returns the logger that raft writes to.
var NewHCLogger = newHCLogger

// Retry exposes the retry logic of calls between members.
func Retry(call func() error) error { return retry(call) }

// NudgedPipeline wraps inner in the pipeline that Raft sends entries through. It also returns a function
// that sends a nudge, which announces a new commit index.
func NudgedPipeline(inner raft.AppendPipeline) (p raft.AppendPipeline, nudge func(commit, term uint64)) {
	own := &nudgedPipeline{AppendPipeline: inner}
	return own, func(commit, term uint64) { own.send(commitNotice{commit, term}) }
}

// EncodeCommit and DecodeCommand expose the command codec to its fuzz test.
func EncodeCommit(t store.Txn) []byte { return encodeCommit(t) }

func EncodeEpoch(epoch uint64) []byte { return encodeEpoch(epoch) }

func DecodeCommand(b []byte) (store.Txn, uint64, error) {
	c, err := decodeCommand(b)
	return c.txn, c.epoch, err
}

// DecodeSnapshot and EncodeSnapshot expose the snapshot format to its fuzz test.
func DecodeSnapshot(r io.Reader) (*fsmSnapshot, error) {
	return decodeSnapshot(r)
}

func EncodeSnapshot(w io.Writer, s *fsmSnapshot) error { return s.encode(w) }

// SnapshotOf returns a snapshot that contains the given entries.
func SnapshotOf(applied uint64, at store.Revision, entries ...store.Entry) *fsmSnapshot {
	txn := statemap.NewTxn()
	txn.Apply(entries)
	return &fsmSnapshot{state: txn.Commit(at), records: newRecordTree(), applied: applied}
}

// Snapshot takes a snapshot now, in addition to the ones that Raft takes automatically.
func (s *Store) Snapshot(ctx context.Context) error {
	r, err := s.running()
	if err != nil {
		return err
	}
	err = await(ctx, func() error { return r.Snapshot().Error() })
	if err != nil && !errors.Is(err, raft.ErrNothingNewToSnapshot) {
		return fmt.Errorf("take snapshot: %w", err)
	}
	return nil
}

// LastIndex returns the index of the last log entry.
func (s *Store) LastIndex() uint64 {
	r, err := s.running()
	if err != nil {
		return 0
	}
	return r.LastIndex()
}

// Revision returns the revision of the applied state.
func (s *Store) Revision() store.Revision { return s.fsm.state.Revision() }

// BreakMarker makes every later write to the marker fail.
func (s *Store) BreakMarker() error { return s.marker.file.Close() }
