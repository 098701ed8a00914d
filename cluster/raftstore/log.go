package raftstore

import (
	"encoding/binary"
	"fmt"
	"path/filepath"
	"sync/atomic"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"

	"github.com/iapmesh/iapmesh/internal/fault"
)

const logContext = "iapmesh/raft/log/v1"

// sealedLog encrypts the entries that raft-wal stores. An entry's data becomes nonce ‖ AEAD(applied index ‖
// extensions ‖ data), with the index, term and type as associated data. Those three fields and the timestamp
// stay in plaintext. raft-wal does not verify what it reads, so the AEAD detects entries that were modified
// or moved.
//
// sealedLog does not use raft-wal's WithCodec. Version 0.4.1 ignores the option when it records the codec in
// each segment, and then refuses to open the segments with the custom codec.
type sealedLog struct {
	*wal.WAL
	keys   *keys
	staged atomic.Uint64 // the applied index, which is persisted as part of each new entry
}

func sealedLogContext(l *raft.Log) []byte {
	b := binary.BigEndian.AppendUint64([]byte(logContext), l.Index)
	b = binary.BigEndian.AppendUint64(b, l.Term)
	return append(b, byte(l.Type))
}

// StoreLog implements raft.LogStore.
func (s *sealedLog) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

// StoreLogs implements raft.LogStore. It does not modify the caller's entries.
func (s *sealedLog) StoreLogs(logs []*raft.Log) error {
	aead := s.keys.log
	sealed := make([]*raft.Log, len(logs))
	for i, l := range logs {
		plain := make([]byte, 0, len(l.Data)+len(l.Extensions)+16)
		plain = binary.AppendUvarint(plain, s.staged.Load())
		plain = appendBytes(plain, l.Extensions)
		plain = append(plain, l.Data...)
		out := make([]byte, 0, len(plain)+aead.NonceSize()+aead.Overhead())
		sealed[i] = &raft.Log{
			Index: l.Index, Term: l.Term, Type: l.Type, AppendedAt: l.AppendedAt,
			Data: sealRandom(aead, out, plain, sealedLogContext(l)),
		}
	}
	return s.WAL.StoreLogs(sealed)
}

// GetLog implements raft.LogStore.
func (s *sealedLog) GetLog(index uint64, l *raft.Log) error {
	_, err := s.get(index, l)
	return err
}

// get is like GetLog, but also returns the applied index that was stored with the entry.
func (s *sealedLog) get(index uint64, l *raft.Log) (staged uint64, err error) {
	first, err := s.WAL.FirstIndex()
	if err != nil {
		return 0, err
	}
	if index < first { // raft-wal 0.4.1 still returns deleted entries from the newest segment
		return 0, raft.ErrLogNotFound
	}

	if err := s.WAL.GetLog(index, l); err != nil {
		return 0, err
	}
	if l.Index != index {
		return 0, fault.New(fault.Invalid, "log entry %d was found at %d: the file was changed", l.Index, index)
	}

	plain, err := openRandom(s.keys.log, l.Data, sealedLogContext(l))
	if err != nil {
		return 0, fault.New(fault.Invalid, "log entry %d is not authentic, the file was changed: %w", index, err)
	}

	d := decoder{rest: plain}
	staged = d.uvarint()
	l.Extensions = d.bytes(len(plain))
	if d.bad {
		return 0, fault.New(fault.Invalid, "log entry %d is malformed", index)
	}
	l.Data = d.rest
	if len(l.Extensions) == 0 {
		l.Extensions = nil
	}
	return staged, nil
}

// logStore is the outermost log store wrapper. It tracks how long the current disk write has been running.
type logStore struct {
	raft.LogStore            // a LogCache that wraps the sealed log
	sealed        *sealedLog // the log underneath the cache
	writes        writeMonitor
	fsm           *fsm
	snaps         *snapshotStore
	members       raft.Configuration // latest configuration in the snapshot or log; set by replay
}

// IsMonotonic implements raft.MonotonicLogStore, which raft-wal requires.
func (s *logStore) IsMonotonic() bool { return true }

// StoreLog implements raft.LogStore.
func (s *logStore) StoreLog(l *raft.Log) error { return s.StoreLogs([]*raft.Log{l}) }

// StoreLogs implements raft.LogStore. It returns once the entries are synced to disk.
func (s *logStore) StoreLogs(logs []*raft.Log) error {
	return s.writes.track(func() error { return s.LogStore.StoreLogs(logs) })
}

// voteStore is the raft.StableStore in which raft persists its term and vote.
type voteStore struct {
	raft.StableStore
	writing func() (done func()) // see Config.Writing
}

// SetUint64 implements raft.StableStore. It reports the write to Config.Writing, because it is the first disk
// write of each election.
func (v voteStore) SetUint64(key []byte, value uint64) error {
	defer v.writing()()
	return v.StableStore.SetUint64(key, value)
}

// replay applies to f the entries that follow the restored snapshot and are known to be committed. It reads
// the entire log, so that a modified entry is detected at startup instead of making raft panic later.
// snapshot is the index of the restored snapshot, and marked is the index in the marker.
//
// It replaces raft's RestoreCommittedLogs, which has three problems in 1.8.0:
//   - It skips configuration entries, so a member without a snapshot forgets its peers.
//   - It misses the last commits before an idle period.
//   - It blocks forever after 128 batches of 64 entries, because nothing drains the queue until NewRaft
//     returns.
func (s *logStore) replay(f *fsm, snapshot, marked uint64) error {
	first, err := s.FirstIndex()
	if err != nil {
		return fmt.Errorf("read log: %w", err)
	}
	last, err := s.LastIndex()
	if err != nil {
		return fmt.Errorf("read log: %w", err)
	}

	if last > 0 && first > snapshot+1 {
		return fault.New(fault.Invalid,
			"the log begins at entry %d, but the latest snapshot ends at %d: a file in %s is missing", first, snapshot,
			s.snaps.dir)
	}
	if marked > max(last, snapshot) {
		return fault.New(fault.Invalid,
			"entry %d was applied, but the log ends at %d and the latest snapshot at %d: a file in %s or %s was "+
				"changed or lost",
			marked, last, snapshot, filepath.Join(filepath.Dir(s.snaps.dir), walDir), s.snaps.dir)
	}

	latest, err := s.snaps.latest()
	if err != nil {
		return err
	}
	s.members = latest.Configuration

	committed := marked
	if last > 0 {
		staged, err := s.sealed.get(last, new(raft.Log))
		if err != nil {
			return fmt.Errorf("read log of entries %d to %d: %w", first, last, err)
		}
		committed = max(committed, min(staged, last))
	}

	const batch = 256
	var logs []*raft.Log
	for i := first; i <= last && last > 0; i++ {
		l := new(raft.Log)
		if err := s.sealed.GetLog(i, l); err != nil {
			return fmt.Errorf("read log of entries %d to %d: %w", first, last, err)
		}
		if l.Type == raft.LogConfiguration && i > snapshot {
			s.members = raft.DecodeConfiguration(l.Data)
		}
		if i <= committed && i > f.applied.Load() { // skip earlier entries, which the snapshot already contains
			logs = append(logs, l)
		}
		if len(logs) == batch || i == last || i == committed {
			f.applyAll(logs, make([]any, len(logs)))
			logs = logs[:0]
		}
	}
	return nil
}
