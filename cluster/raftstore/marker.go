package raftstore

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	markerFile    = "applied"
	markerSlot    = 64 // slot size in bytes: nonce (24) ‖ index (8) ‖ tag (16) ‖ padding
	markerContext = "iapmesh/raft/marker/v1"
)

// marker persists the last log index that this member applied and therefore knows to be committed. Raft does
// not persist this index.
//
// The marker is synced before readers see a batch and before a commit returns, so a member never restarts
// with an older state than it has reported. If the file is lost, the applied index in the log's last entry is
// used instead (see sealedLog). Writes alternate between two slots, so that a torn write corrupts only the
// older index.
type marker struct {
	file *os.File
	keys *keys
	next int64 // file offset of the slot to write next, which holds the older index
	last uint64
}

// openMarker opens or creates the marker file, and returns the marker and its stored index.
func openMarker(dir string, k *keys) (*marker, uint64, error) {
	path := filepath.Join(dir, markerFile)
	content, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, 0, fmt.Errorf("read %s: %w", path, err)
	}

	m := &marker{keys: k}
	if err := m.load(content); err != nil {
		return nil, 0, fmt.Errorf("read %s: %w", path, err)
	}

	if m.file, err = os.OpenFile(path, os.O_RDWR|os.O_CREATE, 0o600); err != nil {
		return nil, 0, fmt.Errorf("open %s: %w", path, err)
	}
	return m, m.last, nil
}

// load reads both slots from the file's content and keeps the highest index that passes authentication.
func (m *marker) load(content []byte) error {
	// A new or truncated file is not an error, because replay falls back to the index in the log's last entry.
	valid := len(content) < 2*markerSlot
	for at := 0; at+markerSlot <= min(len(content), 2*markerSlot); at += markerSlot {
		plain, err := openRandom(m.keys.marker, content[at:at+markerSlot-16], []byte(markerContext))
		if err != nil || len(plain) != 8 {
			continue
		}

		valid = true
		if index := binary.BigEndian.Uint64(plain); index > m.last {
			m.last, m.next = index, int64(markerSlot-at)
		}
	}

	if !valid {
		return fault.New(fault.Invalid, "no entry is authentic: the file was changed")
	}
	return nil
}

// set durably records index as committed. It ignores an index that is not higher than the stored one, because
// raft replays old entries after a restart.
func (m *marker) set(index uint64) error {
	if index <= m.last {
		return nil
	}

	slot := sealRandom(m.keys.marker, make([]byte, 0, markerSlot), binary.BigEndian.AppendUint64(nil, index),
		[]byte(markerContext))
	if _, err := m.file.WriteAt(slot[:cap(slot)], m.next); err != nil {
		return fmt.Errorf("mark index %d: %w", index, err)
	}
	if err := atomicfile.SyncData(m.file); err != nil {
		return fmt.Errorf("mark index %d: sync %s: %w", index, m.file.Name(), err)
	}

	m.last, m.next = index, markerSlot-m.next
	return nil
}

func (m *marker) close() error { return m.file.Close() }
