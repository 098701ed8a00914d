// Package snapshotfile implements the file format for snapshots of the mesh. It guarantees that a snapshot
// that is read is complete and unmodified, was written by this program, and was decrypted with a key that its
// owner kept.
//
//	magic "IAPMESH SNAPSHOT" ‖ version(1) ‖ length(4) ‖ envelope ‖ chunks, each length(4) ‖ sealed
//
// The version is 2 if the state contains the FormatKey record, and 1 otherwise. Both versions have the same
// layout. Release 0.2 rejects version 2, so it never restores a state that it would misread.
//
// The envelope (see keyring/seal) holds the file's data key, wrapped by one or more key providers. Each chunk
// holds 64 KiB of the body, except that the last may be shorter, and is sealed with XAES-256-GCM. A chunk's
// associated data binds the envelope, the chunk's number and whether it is the last, so chunks cannot be
// modified, dropped, reordered or copied from another file. The body consists of a header, the entries in key
// order, and their digest. Sizes are checked before anything is allocated.
//
// The header holds the private key that decrypts the mesh's secrets, so anyone who can decrypt the file can
// impersonate the mesh. Other packages interpret and restore snapshots.
package snapshotfile

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring/seal"
)

// Size limits of a snapshot.
const (
	MaxEntries = 1 << 20
	MaxBytes   = 512 << 20 // maximum size of the body
	maxHeader  = 8 << 20
	chunkSize  = 64 << 10
)

const (
	magic        = "IAPMESH SNAPSHOT"
	chunkContext = "iapmesh/snapshot/chunk/v1"

	plainVersion  = 1
	newestVersion = 2
)

// FormatKey is the key of the record that stores the state's format.
const FormatKey = "meta/format"

// Entry is one record of the state.
type Entry = store.Entry

// Snapshot is the state of a mesh at one revision.
type Snapshot struct {
	Header
	Entries []Entry  // in key order
	Digest  [32]byte // SHA-256 of the file; set by Open and Create
	Notes   []string // migration notes for a release 0.1 file; set by Open
}

// Version returns the file format version for the snapshot.
func (s *Snapshot) Version() byte {
	if slices.ContainsFunc(s.Entries, func(e Entry) bool { return e.Key == FormatKey }) {
		return newestVersion
	}
	return plainVersion
}

// Header holds a snapshot's metadata and keys.
type Header struct {
	Mesh        string            `json:"mesh"`
	TrustDomain string            `json:"trust_domain"`
	Revision    revision.Revision `json:"revision"`
	TakenAt     time.Time         `json:"taken_at"`
	By          string            `json:"by"`
	OpeningKey  []byte            `json:"opening_key"` // the private key that decrypts Groups
	Groups      []AudienceWrap    `json:"audiences"`
}

// AudienceWrap is a recipient group's key, encrypted to the opening key.
type AudienceWrap struct {
	Name    string `json:"name"`
	Version uint32 `json:"version"`
	Wrapped []byte `json:"wrapped"`
}

// NewOpeningKey generates the key pair to which a snapshot's recipient group keys are encrypted.
func NewOpeningKey() (private, public []byte, err error) {
	k, err := seal.GenerateSealingKey()
	if err != nil {
		return nil, nil, err
	}
	private, err = k.Bytes()
	return private, k.PublicKey(), err
}

// sealer encrypts and decrypts chunks. Package keyring/seal provides the implementation.
type sealer interface {
	Seal(plaintext, context []byte) ([]byte, error)
	Open(sealed, context []byte) ([]byte, error)
}

// Create writes a snapshot to a new file with mode 0600, sealed by the key providers, and sets s.Digest. It
// returns a Conflict error if the file already exists.
func Create(ctx context.Context, path string, providers seal.Directory, s *Snapshot) error {
	return CreateFrom(ctx, path, providers, func() (*Snapshot, error) { return s, nil })
}

// CreateFrom is like [Create], but obtains the snapshot from fetch. It calls fetch only after verifying that
// the key providers and the directory are usable, because the mesh counts each fetched snapshot as a backup.
func CreateFrom(
	ctx context.Context, path string, providers seal.Directory, fetch func() (*Snapshot, error),
) error {
	if _, err := os.Lstat(path); !errors.Is(err, fs.ErrNotExist) {
		if err == nil {
			return fault.New(fault.Conflict, "snapshot %s: the file already exists: choose another name", path)
		}
		return fault.New(fault.Invalid, "snapshot: %w", err)
	}

	dir := filepath.Dir(path)
	providers.Path = dir
	envelope, sealer, err := providers.NewEnvelope(ctx)
	if err != nil {
		return fmt.Errorf("snapshot %s: %w", path, err)
	}

	f, err := atomicfile.Create(path)
	if err != nil {
		return fault.New(fault.Invalid, "snapshot: %w", err)
	}
	defer f.Discard()

	s, err := fetch()
	if err != nil {
		return err
	}

	sum := sha256.New()
	if err := write(io.MultiWriter(f, sum), envelope, sealer, s); err != nil {
		return fault.New(fault.Internal, "snapshot %s: %w", path, err)
	}
	if err := f.Place(); err != nil {
		return fault.New(fault.Internal, "snapshot: %w", err)
	}
	s.Digest = [32]byte(sum.Sum(nil))
	return nil
}

// Open reads a snapshot and verifies its integrity. It tries the given key providers as well as the providers
// named in the file. It returns an Invalid error if the file is not a snapshot or was modified, and an
// Unavailable error if no key provider can decrypt it.
func Open(ctx context.Context, path string, providers seal.Directory) (*Snapshot, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, fault.New(fault.Invalid, "snapshot: %w", err)
	}
	defer f.Close()
	s, err := read(f, func(envelope []byte) (sealer, error) {
		providers.Path = filepath.Dir(path)
		return providers.OpenEnvelope(ctx, envelope)
	})
	if err == nil {
		err = s.migrate()
	}
	if err != nil {
		return nil, fmt.Errorf("snapshot %s: %w", path, err)
	}
	return s, nil
}

func write(w io.Writer, envelope []byte, sealer sealer, s *Snapshot) error {
	head := binary.BigEndian.AppendUint32(append([]byte(magic), s.Version()), uint32(len(envelope)))
	head = append(head, envelope...)
	if _, err := w.Write(head); err != nil {
		return err
	}
	out := &chunkWriter{w: w, sealer: sealer, bound: bound(head)}
	if err := encode(out, s); err != nil {
		return err
	}
	return out.seal(out.buffer, true)
}

// read decrypts and verifies a complete snapshot file.
func read(r io.Reader, open func(envelope []byte) (sealer, error)) (*Snapshot, error) {
	sum := sha256.New()
	r = io.TeeReader(r, sum)
	head := make([]byte, len(magic)+1+4)
	if _, err := io.ReadFull(r, head); err != nil || string(head[:len(magic)]) != magic ||
		head[len(magic)] == 0 {
		return nil, fault.New(fault.Invalid, "it is not a snapshot")
	}
	if err := fileformat.Check(uint64(head[len(magic)]), newestVersion); err != nil {
		return nil, err
	}

	size := binary.BigEndian.Uint32(head[len(magic)+1:])
	if size == 0 || size > seal.MaxEnvelope {
		return nil, fault.New(fault.Invalid, "its envelope has %d bytes, expected 1 to %d", size, seal.MaxEnvelope)
	}
	envelope := make([]byte, size)
	if _, err := io.ReadFull(r, envelope); err != nil {
		return nil, fault.New(fault.Invalid, "it is truncated")
	}

	sealer, err := open(envelope)
	if err != nil {
		return nil, err
	}

	in := &chunkReader{r: r, sealer: sealer, bound: bound(append(head, envelope...))}
	s, err := decode(in)
	if err != nil {
		return nil, err
	}

	if !in.last || len(in.rest) > 0 {
		return nil, fault.New(fault.Invalid, "unexpected data after its last entry")
	}
	if _, err := io.ReadFull(r, make([]byte, 1)); !errors.Is(err, io.EOF) {
		return nil, fault.New(fault.Invalid, "unexpected data after its end")
	}

	s.Digest = [32]byte(sum.Sum(nil))
	return s, nil
}

func bound(head []byte) []byte {
	sum := sha256.Sum256(head)
	return append([]byte(chunkContext), sum[:]...)
}

// chunkAAD returns the associated data of a chunk.
func chunkAAD(bound []byte, number uint64, last bool) []byte {
	out := binary.BigEndian.AppendUint64(bytes.Clone(bound), number)
	if last {
		return append(out, 1)
	}
	return append(out, 0)
}

type chunkWriter struct {
	w      io.Writer
	sealer sealer
	bound  []byte
	number uint64
	buffer []byte
}

func (c *chunkWriter) Write(p []byte) (int, error) {
	c.buffer = append(c.buffer, p...)
	for len(c.buffer) > chunkSize { // hold back an exactly full chunk, which may be the last
		if err := c.seal(c.buffer[:chunkSize], false); err != nil {
			return 0, err
		}
		c.buffer = append(c.buffer[:0], c.buffer[chunkSize:]...)
	}
	return len(p), nil
}

func (c *chunkWriter) seal(plain []byte, last bool) error {
	sealed, err := c.sealer.Seal(plain, chunkAAD(c.bound, c.number, last))
	if err != nil {
		return err
	}
	c.number++
	_, err = c.w.Write(append(binary.BigEndian.AppendUint32(nil, uint32(len(sealed))), sealed...))
	return err
}

// chunkReader reads the decrypted body. It authenticates each chunk before returning any of its bytes.
type chunkReader struct {
	r      io.Reader
	sealer sealer
	bound  []byte
	number uint64
	total  int
	rest   []byte
	last   bool
}

func (c *chunkReader) Read(p []byte) (int, error) {
	for len(c.rest) == 0 {
		if c.last {
			return 0, io.EOF
		}
		if err := c.next(); err != nil {
			return 0, err
		}
	}
	n := copy(p, c.rest)
	c.rest = c.rest[n:]
	return n, nil
}

func (c *chunkReader) next() error {
	var size [4]byte
	if _, err := io.ReadFull(c.r, size[:]); err != nil {
		return fault.New(fault.Invalid, "it is truncated in chunk %d", c.number)
	}
	n := binary.BigEndian.Uint32(size[:])
	if n < seal.Overhead || n > chunkSize+seal.Overhead {
		return fault.New(fault.Invalid, "chunk %d has %d bytes, expected %d to %d", c.number, n, seal.Overhead,
			chunkSize+seal.Overhead)
	}

	sealed := make([]byte, n)
	if _, err := io.ReadFull(c.r, sealed); err != nil {
		return fault.New(fault.Invalid, "it is truncated in chunk %d", c.number)
	}

	plain, err := c.sealer.Open(sealed, chunkAAD(c.bound, c.number, false))
	if err != nil {
		if plain, err = c.sealer.Open(sealed, chunkAAD(c.bound, c.number, true)); err != nil {
			return fault.New(fault.Invalid, "chunk %d was changed, or belongs to another file", c.number)
		}
		c.last = true
	}
	if len(plain) != chunkSize && !c.last {
		return fault.New(fault.Invalid, "chunk %d has %d bytes and is not the last", c.number, len(plain))
	}

	c.number++
	if c.total += len(plain); c.total > MaxBytes {
		return fault.New(fault.Invalid, "it has more than %d bytes", MaxBytes)
	}
	c.rest = plain
	return nil
}

// Sum incrementally computes the digest of entries that a snapshot's trailer stores. It hashes each entry's
// length-prefixed key and value, followed by its epoch and index.
type Sum struct {
	h     hash.Hash
	count uint64
}

// NewSum returns a Sum to which the given entries have been added.
func NewSum(entries ...Entry) *Sum {
	s := &Sum{h: sha256.New()}
	for _, e := range entries {
		s.Add(e)
	}
	return s
}

// Add adds an entry to the digest.
func (s *Sum) Add(e Entry) {
	b := binary.BigEndian.AppendUint32(nil, uint32(len(e.Key)))
	b = append(b, e.Key...)
	b = binary.BigEndian.AppendUint32(b, uint32(len(e.Value)))
	b = append(b, e.Value...)
	b = binary.BigEndian.AppendUint64(b, e.Revision.Epoch)
	b = binary.BigEndian.AppendUint64(b, e.Revision.Index)
	s.h.Write(b)
	s.count++
}

// Count returns the number of entries added.
func (s *Sum) Count() uint64 { return s.count }

// Digest returns the digest of the entries added so far.
func (s *Sum) Digest() [32]byte { return [32]byte(s.h.Sum(nil)) }
