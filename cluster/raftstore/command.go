package raftstore

import (
	"encoding/binary"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
)

// Each raft log entry holds one command, in one of these formats:
//
//	commit    1 ‖ term ‖ n guards (key, epoch, index) ‖ n puts (key, value) ‖ n deletes (key)
//	epoch     2 ‖ epoch
//	records   3 ‖ same as a commit, but without guards (for store.Records)
//
// Numbers are uvarints, and keys and values are length-prefixed. Logs are replayed, so the meaning of an
// encoding must never change. A command with a new meaning needs a new first byte.
const (
	commandCommit  = 1
	commandEpoch   = 2
	commandRecords = 3
)

// command is a decoded log entry. If epoch is nonzero, the command starts a new epoch. Otherwise it applies
// txn, either to store.Records (if the records field is set) or to the replicated map.
type command struct {
	txn     store.Txn
	records bool
	epoch   uint64
}

func encodeCommit(t store.Txn) []byte { return encodeTxn(commandCommit, t) }

func encodeRecords(t store.Txn) []byte { return encodeTxn(commandRecords, t) }

func encodeTxn(kind byte, t store.Txn) []byte {
	size := 64
	for _, g := range t.Guards {
		size += len(g.Key) + 24
	}
	for _, p := range t.Puts {
		size += len(p.Key) + len(p.Value) + 8
	}
	for _, key := range t.Deletes {
		size += len(key) + 4
	}

	b := make([]byte, 0, size)
	b = append(b, kind)
	b = binary.AppendUvarint(b, uint64(t.Term))

	b = binary.AppendUvarint(b, uint64(len(t.Guards)))
	for _, g := range t.Guards {
		b = appendBytes(b, g.Key)
		b = binary.AppendUvarint(b, g.Revision.Epoch)
		b = binary.AppendUvarint(b, g.Revision.Index)
	}

	b = binary.AppendUvarint(b, uint64(len(t.Puts)))
	for _, p := range t.Puts {
		b = appendBytes(b, p.Key)
		b = appendBytes(b, p.Value)
	}

	b = binary.AppendUvarint(b, uint64(len(t.Deletes)))
	for _, key := range t.Deletes {
		b = appendBytes(b, key)
	}
	return b
}

func encodeEpoch(epoch uint64) []byte {
	return binary.AppendUvarint([]byte{commandEpoch}, epoch)
}

func appendBytes[T string | []byte](b []byte, s T) []byte {
	b = binary.AppendUvarint(b, uint64(len(s)))
	return append(b, s...)
}

// decodeCommand is the inverse of encodeCommit, encodeRecords and encodeEpoch. The returned command shares no
// memory with b, respects the limits of a Txn, and names each key only once. decodeCommand never reads past
// the end of b.
func decodeCommand(b []byte) (command, error) {
	d := decoder{rest: b}
	var c command
	switch kind := d.byte(); {
	case d.bad:
	case kind == commandEpoch:
		c.epoch = d.uvarint()
		d.bad = d.bad || c.epoch == 0
	case kind == commandCommit, kind == commandRecords:
		c.txn, c.records = d.txn(), kind == commandRecords
	default:
		return command{}, fault.New(fault.Invalid,
			"command of unknown kind %d: this control node runs an older version than the leader: upgrade it", kind)
	}
	if d.bad || len(d.rest) > 0 {
		return command{}, fault.New(fault.Invalid, "a command of %d bytes is malformed", len(b))
	}

	var err error
	switch {
	case c.records:
		err = c.txn.ValidateRecords()
	case c.epoch == 0:
		err = c.txn.Validate()
	}
	if err != nil {
		return command{}, err
	}
	return c, nil
}

// decoder reads uvarints and length-prefixed fields from a buffer. After the first error, bad is set and all
// reads return zero values.
type decoder struct {
	rest []byte
	bad  bool
}

func (d *decoder) txn() store.Txn {
	var t store.Txn
	t.Term = store.Term(d.uvarint())
	for range d.count() {
		key := d.string()
		t.Guards = append(t.Guards, store.Guard{Key: key,
			Revision: store.Revision{Epoch: d.uvarint(), Index: d.uvarint()}})
	}
	for range d.count() {
		key := d.string()
		t.Puts = append(t.Puts, store.Entry{Key: key, Value: d.bytes(store.MaxBytes)})
	}
	for range d.count() {
		t.Deletes = append(t.Deletes, d.string())
	}
	return t
}

func (d *decoder) byte() byte {
	if d.bad || len(d.rest) == 0 {
		d.bad = true
		return 0
	}
	b := d.rest[0]
	d.rest = d.rest[1:]
	return b
}

func (d *decoder) uvarint() uint64 {
	if d.bad {
		return 0
	}
	v, n := binary.Uvarint(d.rest)
	if n <= 0 {
		d.bad = true
		return 0
	}
	d.rest = d.rest[n:]
	return v
}

func (d *decoder) count() int {
	n := d.uvarint()
	if n > store.MaxOps {
		d.bad = true
	}
	if d.bad {
		return 0
	}
	return int(n)
}

// bytes reads a length-prefixed field. It returns a copy, so that a small value does not keep a large command
// in memory.
func (d *decoder) bytes(limit int) []byte {
	n := d.uvarint()
	if d.bad || n > uint64(limit) || n > uint64(len(d.rest)) {
		d.bad = true
		return nil
	}
	b := append([]byte{}, d.rest[:n]...)
	d.rest = d.rest[n:]
	return b
}

func (d *decoder) string() string { return string(d.bytes(store.MaxKey)) }
