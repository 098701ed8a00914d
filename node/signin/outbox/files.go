package outbox

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/fileformat"
	"github.com/iapmesh/iapmesh/internal/wait"
)

const (
	fileVersion = 1
	fileSuffix  = ".sealed"
	sealContext = "iapmesh/outbox"
	maxFileSize = 2 * maxEntrySize
)

// header is the first line of a decrypted file, encoded as JSON. The protobuf-encoded request follows.
type header struct {
	Version uint64 `json:"version"`
	Kind    kind   `json:"kind"`
	Key     string `json:"key"` // deduplication key; defaults to a hash of the request
	// Refuses identifies the browser or consent whose sessions Check rejects while this entry is pending.
	Refuses string    `json:"refuses,omitempty"`
	Created time.Time `json:"created"`
}

// entry is one pending request.
type entry struct {
	header
	payload []byte
	file    string
	backoff wait.Backoff // used by one worker at a time

	mu      sync.Mutex // held while the file is written or deleted
	saved   bool
	removed bool
}

func (o *Outbox) newEntry(h header, req proto.Message) (*entry, error) {
	payload, err := proto.MarshalOptions{Deterministic: true}.Marshal(req)
	if err != nil {
		return nil, fault.New(fault.Invalid, "encode a request for the leader: %w", err)
	}

	h.Version, h.Created = fileVersion, o.cfg.Now().Round(0)
	if h.Key == "" {
		h.Key = fmt.Sprintf("%x", sha256.Sum256(payload))
	}
	return &entry{header: h, payload: payload, file: rand.Text() + fileSuffix, backoff: newBackoff()}, nil
}

// save writes an entry to disk, unless it is already there.
func (o *Outbox) save(e *entry) error {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.saved || e.removed || o.cfg.Dir == "" {
		return nil
	}

	if err := o.write(e); err != nil {
		o.cfg.Logger.Error("cannot write an outbox entry to disk", "kind", e.Kind, "error", err)
		return err
	}
	e.saved = true
	return nil
}

func (o *Outbox) write(e *entry) error {
	line, err := json.Marshal(e.header)
	if err != nil {
		return err
	}
	sealed, err := o.cfg.Sealer.Seal(append(append(line, '\n'), e.payload...), []byte(sealContext))
	if err != nil {
		return err
	}
	return atomicfile.Write(filepath.Join(o.cfg.Dir, e.file), sealed, 0o600)
}

// remove deletes an entry from disk and memory.
func (o *Outbox) remove(e *entry) {
	e.mu.Lock()
	defer e.mu.Unlock()
	if e.removed {
		return
	}
	e.removed = true
	if e.saved {
		o.deleteFile(e.file)
	}

	o.mu.Lock()
	defer o.mu.Unlock()
	q := o.queues[e.Kind]
	delete(q.entries, e.Key)
	q.bytes -= len(e.payload)
	o.countRefusalLocked(e.Refuses, -1)
	if o.lenLocked() == 0 {
		wait.Signal(o.emptied)
	}
}

// deleteFile deletes a file without syncing. If the file survives a crash, the entry is merely delivered
// twice.
func (o *Outbox) deleteFile(name string) {
	if err := os.Remove(filepath.Join(o.cfg.Dir, name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		o.cfg.Logger.Warn("cannot delete an outbox file", "error", err)
	}
}

// load creates the directory if necessary and reads its entries. A corrupt file does not affect the others.
func (o *Outbox) load() error {
	if o.cfg.Dir == "" {
		return nil
	}
	files, err := os.ReadDir(o.cfg.Dir)
	if errors.Is(err, fs.ErrNotExist) {
		return errors.Join(os.Mkdir(o.cfg.Dir, 0o700), atomicfile.SyncDir(filepath.Dir(o.cfg.Dir)))
	} else if err != nil {
		return err
	}

	for _, f := range files {
		switch name := f.Name(); {
		case strings.HasPrefix(name, "."): // left by an interrupted write that was never acknowledged
			o.deleteFile(name)
		case strings.HasSuffix(name, fileSuffix):
			if err := o.loadFile(name); err != nil {
				return fmt.Errorf("%s: %w", filepath.Join(o.cfg.Dir, name), err)
			}
		}
	}
	return nil
}

func (o *Outbox) loadFile(name string) error {
	f, err := os.Open(filepath.Join(o.cfg.Dir, name))
	if err != nil {
		return err
	}
	sealed, err := io.ReadAll(io.LimitReader(f, maxFileSize))
	if err := errors.Join(err, f.Close()); err != nil {
		return err
	}

	plain, err := o.cfg.Sealer.Open(sealed, []byte(sealContext))
	if err != nil {
		o.cfg.Logger.Error("an outbox file is damaged: a sign-in or sign-out is lost", "file", name, "error", err)
		o.dropped.WithLabelValues("damaged").Inc()
		o.deleteFile(name)
		return nil
	}

	line, payload, _ := bytes.Cut(plain, []byte("\n"))
	if err := fileformat.CheckJSON(line, fileVersion); err != nil {
		return err
	}
	e := &entry{payload: payload, file: name, saved: true, backoff: newBackoff()}
	if err := json.Unmarshal(line, &e.header); err != nil {
		return err
	}

	o.mu.Lock()
	defer o.mu.Unlock()
	switch q := o.queues[e.Kind]; {
	case q == nil:
		o.cfg.Logger.Warn("skipping an outbox file of a newer release", "file", name, "kind", e.Kind)
	case q.entries[e.Key] != nil:
		o.deleteFile(name)
	default:
		o.insertLocked(e)
		q.due = append(q.due, e)
	}
	return nil
}
