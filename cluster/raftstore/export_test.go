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

// WithDisk puts something between a member and its disk.
func WithDisk(c Config, wrap func(raft.LogStore) raft.LogStore) Config {
	c.wrapLog = wrap
	return c
}

// NewHCLogger returns the logger that raft writes to.
var NewHCLogger = newHCLogger

// Retry is what calls between members go through.
func Retry(call func() error) error { return retry(call) }

// NudgedPipeline is what raft sends by, and what sends nudges.
func NudgedPipeline(inner raft.AppendPipeline) (p raft.AppendPipeline, nudge func(commit, term uint64)) {
	own := &nudgedPipeline{AppendPipeline: inner}
	return own, func(commit, term uint64) { own.send(commitNotice{commit, term}) }
}

// EncodeCommit and DecodeCommit show the codec to its fuzzer.
func EncodeCommit(t store.Txn) []byte { return encodeCommit(t) }

func EncodeEpoch(epoch uint64) []byte { return encodeEpoch(epoch) }

func DecodeCommand(b []byte) (store.Txn, uint64, error) {
	c, err := decodeCommand(b)
	return c.txn, c.epoch, err
}

// DecodeSnapshot and EncodeSnapshot show the snapshot's format to its fuzzer.
func DecodeSnapshot(r io.Reader) (*fsmSnapshot, error) {
	return decodeSnapshot(r)
}

func EncodeSnapshot(w io.Writer, s *fsmSnapshot) error { return s.encode(w) }

// SnapshotOf makes a snapshot of entries.
func SnapshotOf(applied uint64, at store.Revision, entries ...store.Entry) *fsmSnapshot {
	txn := statemap.NewTxn()
	txn.Apply(entries)
	return &fsmSnapshot{state: txn.Commit(at), records: newRecordTree(), applied: applied}
}

// Snapshot takes a snapshot now, beside those that raft takes by itself.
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

// LastIndex is that of the log.
func (s *Store) LastIndex() uint64 {
	r, err := s.running()
	if err != nil {
		return 0
	}
	return r.LastIndex()
}

// Revision is that of the state.
func (s *Store) Revision() store.Revision { return s.fsm.state.Revision() }

// BreakMarker makes every later write to the marker fail.
func (s *Store) BreakMarker() error { return s.marker.file.Close() }
