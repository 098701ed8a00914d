package collect

import (
	"bytes"
	"crypto/ed25519"
	"encoding/base64"
	"encoding/binary"
	"errors"
	"io"
	"time"

	"github.com/iapmesh/iapmesh/audit"
)

// maxAhead is how much later than it was stored a record may be dated. Smaller differences stand as they are,
// since it may be the aggregator's clock that is wrong. One that is wrong by more can verify no certificate,
// and takes no records.
const maxAhead = 24 * time.Hour

// clock keeps an audit log's records from being dated long after they were stored: else a node whose clock is
// wrong, or which lies, puts them where no query looks, or at the head of the newest for ever. When they were
// stored is what the countersignatures say.
type clock struct {
	on bool // false: every time stands as it was written

	passed []byte    // the checkpoint that was read last, as long as nobody asked for its time
	by     time.Time // a time that the aggregator's clock had reached before the records that are read now
	run    audit.Run
	until  uint64 // the records of run before it were stored by next
	next   time.Time
}

// pass takes a checkpoint that was read.
func (k *clock) pass(f audit.Frame) { k.passed = append(k.passed[:0], f.Body...) }

// storedAt is the time of the last signature of a stored checkpoint: that of the aggregator which got it from
// the node. It was checked before it was stored. Zero: it is no countersignature.
func storedAt(signed []byte) time.Time {
	const keyHash = 4
	last := bytes.TrimSuffix(signed[bytes.LastIndexByte(signed, ' ')+1:], []byte("\n"))
	signature, err := base64.StdEncoding.AppendDecode(nil, last)
	if err != nil || len(signature) != keyHash+8+ed25519.SignatureSize {
		return time.Time{}
	}
	return time.Unix(int64(binary.BigEndian.Uint64(signature[keyHash:])), 0).UTC()
}

// correct dates the record that the cursor has just read when it was stored, if it says that it is of later.
// A detail then tells the time that it was written with.
func (k *clock) correct(c *cursor, seq uint64, r *audit.Record) (redated bool, err error) {
	if !k.on || !r.Time.After(k.by.Add(maxAhead)) {
		return false, nil
	}
	if len(k.passed) > 0 {
		k.by, k.passed = storedAt(k.passed), k.passed[:0]
		if !r.Time.After(k.by.Add(maxAhead)) {
			return false, nil
		}
	}
	if k.run != c.run || seq >= k.until {
		if err := k.look(c, seq); err != nil {
			return false, err
		}
	}
	if k.next.IsZero() || !r.Time.After(k.next.Add(maxAhead)) {
		return false, nil
	}
	*r = r.With("node_time", r.Time.UTC().Format(time.RFC3339Nano))
	r.Time = k.next
	return true, nil
}

// look finds the next checkpoint of the segment, which the cursor has not come to yet: it covers record seq.
// Records that none covers count as stored when the segment was last written.
func (k *clock) look(at *cursor, seq uint64) error {
	// It does not open the segment again: if a node's clock is wrong, this is called for each checkpoint.
	ahead := cursor{run: at.run, segments: []segment{at.reading}, at: at.at}
	ahead.reading, ahead.f = at.reading, lent{at.f}
	k.run, k.until, k.next = at.run, seq+1, time.Time{}
	for {
		f, err := ahead.next()
		if errors.Is(err, io.EOF) {
			if info, err := at.reading.stat(); err == nil {
				k.next = info.written.Truncate(time.Second).UTC()
			}
			return nil
		}
		if err != nil {
			return err
		}
		if f.Kind == audit.CheckpointFrame {
			k.until, k.next = f.Seq, storedAt(f.Body)
			return nil
		}
		if f.Kind == audit.RecordFrame {
			k.until = f.Seq + 1 // so far there is none
		}
	}
}

// lent is a reader that another cursor closes.
type lent struct{ io.ReaderAt }

func (lent) Close() error { return nil }
