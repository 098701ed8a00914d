package replica

import (
	"crypto/cipher"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/crypto/chacha20poly1305"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/derive"
	"github.com/iapmesh/iapmesh/internal/fault"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// The state file holds a snapshot followed by the changes committed since. It is created by an atomic rename
// and then appended to. Its format is:
//
//	magic ‖ u32 length ‖ file key, sealed ‖ records: u32 length ‖ nonce ‖ ciphertext
//
// Each record is encrypted with XChaCha20-Poly1305 under the file's own random key, with the record's
// sequence number as associated data. A record contains Change messages, each prefixed with its length as a
// uvarint: either one part of the snapshot, or all changes of one write. Each write is synced before the next
// starts, so a crash leaves at most the last record unreadable.
const (
	stateFile   = "state"
	asideFile   = "state.damaged"
	magic       = "iapmesh replica 1\n"
	sealContext = "iapmesh/replica/file-key/v1/" // followed by the mesh ID
	maxRecord   = 8 << 20
	maxKeySize  = 64 << 10 // size limit for the sealed file key
	batchBytes  = 4 << 20  // size limit for one write; the last change may exceed it by up to store.MaxBytes
)

// damagedError reports that a previously synced record is unreadable because of corruption or tampering.
type damagedError struct {
	aside string // path to which the corrupt file was moved
	err   error
}

func (e *damagedError) Error() string { return e.err.Error() }
func (e *damagedError) Unwrap() error { return e.err }

// disk manages the replica's state file. It is not safe for concurrent use.
type disk struct {
	dir     string
	seal    Seal
	context []byte // associated data for sealing the file key
	unlock  func() error

	f      *os.File // nil if the file must be rewritten before it can be appended to
	aead   cipher.AEAD
	record uint64 // sequence number of the next record
	tail   int64  // number of bytes appended after the snapshot
}

func openDisk(dir, meshID string, seal Seal) (*disk, error) {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return nil, err
	}
	unlock, err := atomicfile.Lock(os.OpenFile(filepath.Join(dir, "lock"), os.O_RDWR|os.O_CREATE, 0o600))
	if err != nil {
		return nil, err
	}
	return &disk{dir: dir, seal: seal, context: []byte(sealContext + meshID), unlock: unlock}, nil
}

func (d *disk) writable() bool { return d.f != nil }

func (d *disk) close() error { return errors.Join(d.closeFile(), d.unlock()) }

// closeFile closes the state file, so that the next write must be a rewrite.
func (d *disk) closeFile() error {
	if d.f == nil {
		return nil
	}
	err := d.f.Close()
	d.f = nil
	return err
}

// load reads the state file, if it exists, and calls apply for each update. It truncates an incomplete write
// left by a crash, and returns the number of bytes removed as torn. If the file is corrupt, load moves it
// aside and returns a damagedError.
func (d *disk) load(apply func(update) error) (torn int64, err error) {
	f, err := os.OpenFile(filepath.Join(d.dir, stateFile), os.O_RDWR, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, err
	}
	d.f = f
	torn, err = d.read(apply)
	if damage, ok := errors.AsType[*damagedError](err); ok {
		damage.aside = filepath.Join(d.dir, asideFile)
		err = errors.Join(err, os.Rename(f.Name(), damage.aside))
	}
	if err != nil {
		return 0, errors.Join(err, d.closeFile())
	}
	return torn, nil
}

func (d *disk) read(apply func(update) error) (torn int64, err error) {
	info, err := d.f.Stat()
	if err != nil {
		return 0, err
	}

	in := io.NewSectionReader(d.f, 0, info.Size())
	key, err := readHeader(in)
	if err != nil {
		return 0, &damagedError{err: err}
	}
	if key, err = d.seal.Open(key, d.context); err != nil {
		return 0, fmt.Errorf(
			"decrypt %s: it belongs to another mesh, node or seal, or was changed; if you delete it, the node "+
				"fetches the state again: %w", d.f.Name(), err)
	}
	if d.aead, err = chacha20poly1305.NewX(key); err != nil {
		return 0, &damagedError{err: err}
	}

	l := loader{in: in, size: info.Size(), aead: d.aead}
	if err := l.replay(apply); err != nil {
		return 0, &damagedError{err: err}
	}

	d.record, d.tail = l.record, l.at-l.snapshotEnd
	if torn = info.Size() - l.at; torn > 0 {
		err = errors.Join(d.f.Truncate(l.at), d.f.Sync())
	}
	if err == nil {
		_, err = d.f.Seek(l.at, io.SeekStart)
	}
	return torn, err
}

func readHeader(in io.Reader) ([]byte, error) {
	head := make([]byte, len(magic)+4)
	if _, err := io.ReadFull(in, head); err != nil || string(head[:len(magic)]) != magic {
		return nil, fault.New(fault.Invalid, "the file is not a copy of the state, or has another version (%v)",
			err)
	}
	n := binary.BigEndian.Uint32(head[len(magic):])
	if n > maxKeySize {
		return nil, fault.New(fault.Invalid, "its key has %d bytes", n)
	}
	key := make([]byte, n)
	if _, err := io.ReadFull(in, key); err != nil {
		return nil, fmt.Errorf("read its key: %w", err)
	}
	return key, nil
}

// append writes a batch of commits to the file as one record and syncs the file.
func (d *disk) append(batch []update) error {
	payload, err := encode(nil, batch)
	if err != nil {
		return err
	}
	b := d.sealRecord(nil, payload)
	_, err = d.f.Write(b)
	if err := errors.Join(err, d.f.Sync()); err != nil { // the file's contents are unknown after a failure
		return errors.Join(fmt.Errorf("append to %s: %w", d.f.Name(), err), d.closeFile())
	}
	d.tail += int64(len(b))
	return nil
}

// rewrite durably writes the full state to a new file, encrypted under a new key.
func (d *disk) rewrite(s *statemap.State, scope string) error {
	_ = d.closeFile() // a close error does not matter, because the file is being replaced
	err := d.create(update{Change: store.Change{Revision: s.Revision(), Reset: true, Entries: s.List("")},
		scope: scope})
	if err != nil {
		return fmt.Errorf("write %s anew: %w", filepath.Join(d.dir, stateFile), errors.Join(err, d.closeFile()))
	}
	return nil
}

func (d *disk) create(snapshot update) error {
	key := derive.Random(chacha20poly1305.KeySize)
	sealed, err := d.seal.Seal(key, d.context)
	if err != nil {
		return err
	}
	if d.aead, err = chacha20poly1305.NewX(key); err != nil {
		return err
	}

	// Use a fixed temporary name, so that a file left by a crash is overwritten. The directory lock excludes
	// other processes.
	if d.f, err = os.OpenFile(filepath.Join(d.dir, stateFile+".new"), os.O_RDWR|os.O_CREATE|os.O_TRUNC,
		0o600); err != nil {
		return err
	}
	head := binary.BigEndian.AppendUint32([]byte(magic), uint32(len(sealed)))
	if _, err := d.f.Write(append(head, sealed...)); err != nil {
		return err
	}

	d.record, d.tail = 0, 0
	for part := range snapshot.parts() {
		payload, err := appendChange(nil, part)
		if err != nil {
			return err
		}
		if _, err := d.f.Write(d.sealRecord(nil, payload)); err != nil {
			return err
		}
	}

	if err := d.f.Sync(); err != nil {
		return err
	}
	if err := os.Rename(d.f.Name(), filepath.Join(d.dir, stateFile)); err != nil {
		return err
	}
	return atomicfile.SyncDir(d.dir)
}

func (d *disk) sealRecord(b, payload []byte) []byte {
	n := d.aead.NonceSize()
	b = binary.BigEndian.AppendUint32(b, uint32(n+len(payload)+d.aead.Overhead()))
	nonce := derive.Random(n)
	b = d.aead.Seal(append(b, nonce...), nonce, payload, recordContext(d.record))
	d.record++
	return b
}

func recordContext(record uint64) []byte { return binary.BigEndian.AppendUint64(nil, record) }

func encode(b []byte, updates []update) ([]byte, error) {
	for _, u := range updates {
		for part := range u.parts() {
			var err error
			if b, err = appendChange(b, part); err != nil {
				return nil, err
			}
		}
	}
	return b, nil
}

func appendChange(b []byte, c *iapmeshv1.Change) ([]byte, error) {
	b = binary.AppendUvarint(b, uint64(proto.Size(c)))
	return proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(b, c)
}
