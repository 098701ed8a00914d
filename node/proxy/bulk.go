package proxy

import (
	"cmp"
	"io"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"github.com/iapmesh/iapmesh/node/proxy/internal/batch"
	"github.com/iapmesh/iapmesh/node/proxy/internal/shed"
)

// A fast download borrows a bulk buffer, with which it needs an eighth of the system calls. Every download
// also works without one, so there are only a few, and a download that slows down returns its buffer.
const (
	bulkSize       = 256 << 10
	maxBulkBuffers = 16

	// slowWrite is how long a write must take to show that the client, not the proxy, limits the download.
	slowWrite = 50 * time.Millisecond
	// recoverAfter is how many bytes must pass after a second slow write before the download counts as fast
	// again. It exceeds the kernel's send buffer, which accepts a slow client's writes at once until it is full.
	recoverAfter = 8 << 20
)

type bulkBuffer struct {
	plain  [bulkSize]byte
	sealed [bulkSize + bulkSize/32]byte // the same bytes as TLS records
}

const bulkCost = int64(unsafe.Sizeof(bulkBuffer{}))

// bulkBuffers lends the bulk buffers of one proxy.
type bulkBuffers struct {
	pool sync.Pool
	lent atomic.Int32
}

// take returns nil if all buffers are lent or memory is short.
func (b *bulkBuffers) take(memory *shed.Limiter) *bulkBuffer {
	if b.lent.Add(1) > maxBulkBuffers || !memory.ReserveWindow(bulkCost) {
		b.lent.Add(-1)
		return nil
	}

	if buffer, ok := b.pool.Get().(*bulkBuffer); ok {
		return buffer
	}
	return new(bulkBuffer)
}

func (b *bulkBuffers) put(buffer *bulkBuffer, memory *shed.Limiter) {
	b.pool.Put(buffer)
	memory.ReleaseWindow(bulkCost)
	b.lent.Add(-1)
}

// download reads and writes the parts of a response body, and chooses the buffer for each part.
type download struct {
	x     *exchange
	small []byte      // nil while a stream is idle
	bulk  *bulkBuffer // nil unless the download is fast

	// left is how many bytes are still to come, or negative if that is unknown. Such a response may be a stream,
	// and gets no bulk buffer, because net/http waits until a read is full or its chunk has ended.
	left    int64
	penalty int  // how many bytes must still pass after a slow write
	stalled bool // a write has been slow
}

// read returns the next part of the body, which is valid until the next call.
//
// A response of unknown length may be silent for hours, so read waits for it without a buffer. In net/http,
// an empty read blocks until the next chunk or DATA frame begins. If a body returns at once instead, the
// second read does the waiting.
func (d *download) read(body io.Reader) ([]byte, error) {
	if d.left < 0 {
		d.release()
		if _, err := body.Read(nil); err != nil {
			return nil, err
		}
	}

	if d.small == nil {
		d.small = d.x.p.buffers.Get()
	}
	buffer := d.small
	if d.bulk != nil {
		buffer = d.bulk.plain[:]
	}

	n, err := body.Read(buffer)
	return buffer[:n], err
}

// write sends a part that read has returned.
func (d *download) write(part []byte) error {
	d.left -= int64(len(part))
	if d.bulk == nil && d.left < bulkSize {
		_, err := d.x.w.Write(part)
		return err
	}

	began := time.Now()
	err := d.send(part)
	d.penalty -= len(part)
	switch slow := time.Since(began) >= slowWrite; {
	case slow && d.stalled:
		d.penalty = recoverAfter
	case slow: // a single pause says little about the client
		d.penalty, d.stalled = len(d.small), true
	}

	// After a short read, the application limits the download, and the next read may wait for a long time.
	switch fast := d.penalty <= 0 && len(part) >= len(d.small); {
	case !fast:
		d.releaseBulk()
	case d.bulk == nil:
		d.bulk = d.x.p.bulk.take(d.x.p.limiter)
	}
	return err
}

// send writes a part. Over HTTP/1.1, all TLS records of a large part leave in one system call. HTTP/2 batches
// its writes itself.
func (d *download) send(part []byte) error {
	x := d.x
	conn, batches := x.in.Context().Value(connKey{}).(*batch.Conn)
	if d.bulk == nil || x.in.ProtoMajor != 1 || !batches {
		_, err := x.w.Write(part)
		return err
	}

	conn.Cork(d.bulk.sealed[:], len(part))
	_, err := x.w.Write(part)
	return cmp.Or(err, conn.Uncork())
}

func (d *download) release() {
	d.releaseBulk()
	d.x.p.buffers.Put(d.small)
	d.small = nil
}

func (d *download) releaseBulk() {
	if d.bulk != nil {
		d.x.p.bulk.put(d.bulk, d.x.p.limiter)
		d.bulk = nil
	}
}
