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

// maxAhead is how far a record's timestamp may be ahead of the time it was stored. Smaller differences are
// not corrected, since the aggregator's own clock may be the wrong one. An aggregator whose clock is off by
// more cannot verify certificates, and so accepts no records.
const maxAhead = 24 * time.Hour

// clock corrects record timestamps that are far later than the time the records were stored, according to the
// countersignatures. Otherwise, a malicious node or a node with a wrong clock could place records where no
// query looks, or keep them at the top of the newest results forever.
type clock struct {
	on bool // if false, timestamps are left unchanged

	passed []byte    // the last checkpoint read; cleared once its storage time has been parsed
	by     time.Time // a lower bound on when the current records were stored, by the aggregator's clock
	run    audit.Run
	// until and next cache the result of lookAhead. Every record of the run with a sequence number below
	// k.until is known to have been stored no later than k.next.
	until uint64
	next  time.Time
}

// pass remembers a checkpoint that the cursor has read.
func (k *clock) pass(f audit.Frame) { k.passed = append(k.passed[:0], f.Body...) }

// storedAt returns the time in a stored checkpoint's last signature, which belongs to the aggregator that
// received the checkpoint from the node. The signature was verified before it was stored. storedAt returns
// the zero time if the last signature is not a countersignature.
func storedAt(signed []byte) time.Time {
	const keyHash = 4
	last := bytes.TrimSuffix(signed[bytes.LastIndexByte(signed, ' ')+1:], []byte("\n"))
	signature, err := base64.StdEncoding.AppendDecode(nil, last)
	if err != nil || len(signature) != keyHash+8+ed25519.SignatureSize {
		return time.Time{}
	}
	return time.Unix(int64(binary.BigEndian.Uint64(signature[keyHash:])), 0).UTC()
}

// correct checks the record that the cursor has just read. If its timestamp is more than maxAhead after it
// was stored, correct replaces the timestamp with the storage time and keeps the original in the "node_time"
// detail.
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
		if err := k.lookAhead(c, seq); err != nil {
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

// lookAhead reads ahead of the cursor to the segment's next checkpoint, which covers record seq. If there is
// no such checkpoint, the segment's modification time is used as the storage time.
func (k *clock) lookAhead(at *cursor, seq uint64) error {
	// Reuse the open segment, because this runs for every checkpoint of a node whose clock is wrong.
	ahead := cursor{run: at.run, segments: []segment{at.reading}, at: at.at}
	ahead.reading, ahead.f = at.reading, borrowedReader{at.f}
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
			k.until = f.Seq + 1 // no checkpoint found yet
		}
	}
}

// borrowedReader wraps a reader that another cursor owns, so Close does nothing.
type borrowedReader struct{ io.ReaderAt }

func (borrowedReader) Close() error { return nil }
