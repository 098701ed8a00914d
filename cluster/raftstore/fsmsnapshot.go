package raftstore

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"iter"

	"github.com/hashicorp/raft"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// The plaintext of a snapshot has this format:
//
//	version (one byte) ‖ applied index ‖ revision ‖ n ‖ n entries (key, value, revision) in key order
//	‖ m ‖ m records, in the same form
//
// A revision is epoch ‖ term ‖ index. The applied index may be higher than the index in raft's snapshot
// metadata (see fsm).
//
// Version 1, which release 0.1 wrote, has no terms and no records.
const (
	snapshotVersion      = 4
	firstSnapshotVersion = 1
)

type fsmSnapshot struct {
	state   *statemap.State
	records recordTree
	applied uint64
}

// entryList is a list of entries in a snapshot: either the state or the records.
type entryList interface {
	Len() int
	All() iter.Seq[store.Entry]
}

// Persist implements raft.FSMSnapshot.
func (s *fsmSnapshot) Persist(sink raft.SnapshotSink) error {
	if err := s.encode(sink); err != nil {
		return errors.Join(fmt.Errorf("write snapshot: %w", err), sink.Cancel())
	}
	return sink.Close()
}

// Release implements raft.FSMSnapshot.
func (s *fsmSnapshot) Release() {}

func (s *fsmSnapshot) encode(w io.Writer) error {
	out := bufio.NewWriterSize(w, 64<<10)
	b := []byte{snapshotVersion}
	b = binary.AppendUvarint(b, s.applied)
	b = appendRevision(b, s.state.Revision())
	if _, err := out.Write(b); err != nil {
		return err
	}

	for _, state := range []entryList{s.state, s.records} {
		if _, err := out.Write(binary.AppendUvarint(b[:0], uint64(state.Len()))); err != nil {
			return err
		}
		for e := range state.All() {
			b = appendBytes(b[:0], e.Key)
			b = appendBytes(b, e.Value)
			b = appendRevision(b, e.Revision)
			if _, err := out.Write(b); err != nil {
				return err
			}
		}
	}
	return out.Flush()
}

func appendRevision(b []byte, r store.Revision) []byte {
	b = binary.AppendUvarint(b, r.Epoch)
	b = binary.AppendUvarint(b, r.Term)
	return binary.AppendUvarint(b, r.Index)
}

// decodeSnapshot decodes a snapshot, reading r to EOF. It treats every length in the input as untrusted.
func decodeSnapshot(r io.Reader) (*fsmSnapshot, error) {
	in := snapshotReader{r: bufio.NewReaderSize(r, 64<<10)}
	version, err := in.r.ReadByte()
	if err != nil {
		return nil, fmt.Errorf("read version: %w", err)
	}
	in.isV1 = version == firstSnapshotVersion
	if version != snapshotVersion && !in.isV1 {
		return nil, fault.New(fault.Invalid, "snapshot version %d: this node understands %d", version,
			snapshotVersion)
	}

	s := &fsmSnapshot{applied: in.uvarint()}
	at := in.revision()
	txn := statemap.NewTxn()
	in.entries(txn.Put)
	s.state, s.records = txn.Commit(at), newRecordTree()
	if !in.isV1 {
		in.entries(s.records.put)
	}
	if in.err != nil {
		return nil, fmt.Errorf("read snapshot: %w", in.err)
	}

	if at.Epoch == 0 || at.Index > s.applied {
		return nil, fault.New(fault.Invalid, "snapshot: revision %v at applied index %d", at, s.applied)
	}
	if _, err := in.r.ReadByte(); !errors.Is(err, io.EOF) {
		return nil, fault.New(fault.Invalid, "snapshot: trailing bytes after the last entry (%v)", err)
	}
	return s, nil
}

// snapshotReader reads the fields of a snapshot. It records the first error, after which all reads return
// zero values.
type snapshotReader struct {
	r    *bufio.Reader
	isV1 bool // true if the snapshot has the firstSnapshotVersion format
	err  error
}

// entries reads a count followed by that many entries, and calls put for each entry.
func (s *snapshotReader) entries(put func(store.Entry)) {
	last := ""
	for range s.uvarint() {
		e := store.Entry{Key: string(s.bytes(store.MaxKey)), Value: s.bytes(store.MaxBytes), Revision: s.revision()}
		if s.err == nil && e.Key <= last {
			s.err = fault.New(fault.Invalid, "key %.80q follows %.80q", e.Key, last)
		}
		if s.err != nil {
			break
		}
		last = e.Key
		put(e)
	}
}

func (s *snapshotReader) revision() store.Revision {
	if s.isV1 {
		return store.Revision{Epoch: s.uvarint(), Index: s.uvarint()}
	}
	return store.Revision{Epoch: s.uvarint(), Term: s.uvarint(), Index: s.uvarint()}
}

func (s *snapshotReader) uvarint() uint64 {
	if s.err != nil {
		return 0
	}
	v, err := binary.ReadUvarint(s.r)
	if err != nil {
		s.err = noEOF(err)
		return 0
	}
	return v
}

func (s *snapshotReader) bytes(limit uint64) []byte {
	n := s.uvarint()
	if s.err == nil && n > limit {
		s.err = fault.New(fault.Invalid, "a field has %d bytes; the limit is %d", n, limit)
	}
	if s.err != nil {
		return nil
	}
	b := make([]byte, n)
	if _, err := io.ReadFull(s.r, b); err != nil {
		s.err = noEOF(err)
		return nil
	}
	return b
}

func noEOF(err error) error {
	if errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}
