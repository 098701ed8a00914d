// Package raftstore is the embedded storage engine for the replicated state. It implements cluster/store with
// hashicorp/raft and a raft-wal log, so that a mesh needs no external database.
//
// It maintains these invariants:
//   - A revision's index is the index of a raft log entry.
//   - Applying an entry has the same result on every member. A commit's conditions are checked when it is
//     applied, and no clock is read.
//   - Reads never wait for a commit.
//   - A member's committed state is on its disk. After a restart, the member serves that state before it
//     contacts any other member.
//   - A member that started without state serves no reads until it has caught up with a leader.
//   - The log, snapshots and the applied index marker are encrypted with the node's seal
//     (docs/decisions/0032). Votes, terms, and member names and addresses are not. Open returns an error if a
//     file was modified.
//
// For how and why this package modifies raft's messages, see
// docs/decisions/0030-check-the-log-before-voting.md and
// docs/decisions/0032-work-around-raft-library-bugs.md.
//
// Other packages decide who may connect (the Transport uses cluster/peer's mutual TLS), which nodes become
// voters and when (node/control), and how to handle a NotLeaderError.
package raftstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	wal "github.com/hashicorp/raft-wal"
	"github.com/hashicorp/raft-wal/metadb"
	"github.com/prometheus/client_golang/prometheus"
	"go.etcd.io/bbolt"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/atomicfile"
	"github.com/iapmesh/iapmesh/internal/fallback"
	"github.com/iapmesh/iapmesh/internal/fault"
)

const (
	walDir = "wal"
	// segmentBytes is the size of a log segment file. Each segment is preallocated, and the newest segment is
	// read in full at startup.
	segmentBytes = 4 << 20
)

// Transport carries raft traffic between members over authenticated, encrypted connections. Addr returns the
// address at which other members reach this member. Dial connects to the member with the given ID at its
// current address; addr is the address in raft's configuration, which is outdated if the member has moved.
// The Store closes the Transport.
type Transport interface {
	net.Listener
	Dial(id, addr string, timeout time.Duration) (net.Conn, error)
}

// Config configures a Store. Dir, NodeID, Transport and Seal are required. The other fields have defaults for
// their zero values.
type Config struct {
	Dir        string // data directory, created with mode 0700 if missing; locked by one process at a time
	NodeID     string // must never change
	Transport  Transport
	Seal       Seal
	Bootstrap  bool // if true and the directory is new, create a mesh with only this member
	Logger     *slog.Logger
	Registerer prometheus.Registerer

	// Heartbeat, Election and Lease are raft's election timeouts. Heartbeat defaults to 1s, which suits round
	// trips of up to 300ms, and the other two default to Heartbeat. The leader sends a heartbeat at most
	// Heartbeat/5 after the previous response, so each timeout must exceed the round trip by that much, plus a
	// margin for retransmissions.
	Heartbeat, Election, Lease time.Duration
	// CommitTimeout limits how long an idle follower takes to learn of a commit if the nudge was lost. The
	// default is 250ms.
	CommitTimeout     time.Duration
	RPCTimeout        time.Duration // timeout for each raft RPC; default 10s
	SnapshotInterval  time.Duration // how often to check whether a snapshot is due; default 30s
	SnapshotThreshold uint64        // number of log entries between snapshots; default 8192
	// TrailingLogs is the number of log entries that are retained when a snapshot is taken, so that lagging
	// followers can catch up. The default is 10240.
	TrailingLogs    uint64
	MaxRPCsInFlight int           // limit on pipelined RPCs per follower; default 130
	History         int           // number of recent changes kept for resuming watches; default 1024
	DiskStall       time.Duration // write timeout that triggers ErrDiskStalled; default 5s

	// Ask queries another control node at startup, so that this member can decide whether it is safe to vote.
	// last is the last index in this member's log. Known lists nodes to query in addition to the voters in the
	// log, which may name none. If Ask is nil, the check is skipped, which is meant for a standalone member.
	Ask   func(ctx context.Context, who Server, last uint64) (Answer, error)
	Known []Server

	// Writing, if not nil, is called before each disk write of log entries, a term or the marker. The function
	// that it returns is called after the write. Calls may be concurrent.
	Writing func() (done func())
	// Ending, if not nil, is called with the error that Run is about to return, before Run waits for raft and
	// the disk.
	Ending func(cause error)

	wrapLog func(raft.LogStore) raft.LogStore // lets tests simulate a disk that stalls or fails
}

func (c *Config) applyDefaults() error {
	switch {
	case c.Dir == "":
		return fault.New(fault.Invalid, "raftstore: Dir is required")
	case c.NodeID == "":
		return fault.New(fault.Invalid, "raftstore: NodeID is required")
	case c.Transport == nil:
		return fault.New(fault.Invalid, "raftstore: Transport is required")
	case c.Seal == nil:
		return fault.New(fault.Invalid, "raftstore: Seal is required")
	}

	fallback.Logger(&c.Logger)
	if c.Writing == nil {
		c.Writing = func() func() { return func() {} }
	}

	c.Heartbeat = cmp.Or(c.Heartbeat, time.Second)
	c.Election = cmp.Or(c.Election, c.Heartbeat)
	c.Lease = cmp.Or(c.Lease, c.Heartbeat)
	c.CommitTimeout = cmp.Or(c.CommitTimeout, 250*time.Millisecond)
	c.RPCTimeout = cmp.Or(c.RPCTimeout, 10*time.Second)
	c.SnapshotInterval = cmp.Or(c.SnapshotInterval, 30*time.Second)
	c.SnapshotThreshold = cmp.Or(c.SnapshotThreshold, 8192)
	c.TrailingLogs = cmp.Or(c.TrailingLogs, 10240)
	c.MaxRPCsInFlight = cmp.Or(c.MaxRPCsInFlight, 130)
	c.History = cmp.Or(c.History, 1024)
	c.DiskStall = cmp.Or(c.DiskStall, 5*time.Second)
	return nil
}

func (c *Config) raftConfig(log *slog.Logger, notify chan<- bool) *raft.Config {
	rc := raft.DefaultConfig()
	rc.LocalID = raft.ServerID(c.NodeID)
	rc.HeartbeatTimeout, rc.ElectionTimeout, rc.LeaderLeaseTimeout = c.Heartbeat, c.Election, c.Lease
	rc.CommitTimeout = c.CommitTimeout
	rc.SnapshotInterval, rc.SnapshotThreshold, rc.TrailingLogs = c.SnapshotInterval, c.SnapshotThreshold,
		c.TrailingLogs
	rc.NotifyCh = notify
	rc.Logger = newHCLogger(log)
	rc.NoLegacyTelemetry = true
	rc.NoSnapshotRestoreOnStart = true // Open has already restored the snapshot and the committed log
	return rc
}

// Store is one member of the raft cluster. It serves reads as soon as Open returns, and participates in the
// cluster while Run is running.
type Store struct {
	cfg           Config
	fsm           *fsm
	wal           *wal.WAL
	log           *logStore
	snaps         *snapshotStore
	marker        *marker
	markerWrites  writeMonitor
	unlock        func() error
	commitSeconds prometheus.Histogram
	stream        streamLayer

	raft   atomic.Pointer[raft.Raft] // nil until Run has started raft
	closed chan struct{}             // closed by Close, to unblock readers
	once   sync.Once

	leadership  leadership
	rounds      rounds
	lastBarrier barrierEntry
	progress    logProgress
	catchUp     catchUp
	waiting     atomic.Bool
	rewritten   chan struct{} // signals Run to return ErrRewritten; has a buffer of one
}

var _ store.Store = (*Store)(nil)

// Open opens the data directory, authenticates every log entry and snapshot in it, and rebuilds the committed
// state. Reads work immediately, unless the member must first receive its state from a leader. Commits work
// once Run is running. A caller that never calls Run must call Close.
func Open(cfg Config) (*Store, error) {
	if err := cfg.applyDefaults(); err != nil {
		return nil, err
	}
	s := &Store{cfg: cfg, fsm: newFSM(cfg.History), closed: make(chan struct{}),
		rewritten: make(chan struct{}, 1)}
	s.fsm.onRewritten = s.endRewritten
	s.stream.init(cfg.Transport)
	s.leadership.init()
	if err := s.open(); err != nil {
		return nil, errors.Join(fmt.Errorf("open raft store %s: %w", cfg.Dir, err), s.Close())
	}
	return s, nil
}

func (s *Store) open() error {
	if err := os.MkdirAll(filepath.Join(s.cfg.Dir, walDir), 0o700); err != nil {
		return err
	}

	var err error
	// Lock the directory so that a second process fails immediately. Otherwise it would block forever on
	// raft-wal's bbolt database.
	s.unlock, err = atomicfile.Lock(os.OpenFile(filepath.Join(s.cfg.Dir, "lock"), os.O_RDWR|os.O_CREATE, 0o600))
	if err != nil {
		return err
	}

	k, err := openKeys(s.cfg.Dir, s.cfg.NodeID, s.cfg.Seal)
	if err != nil {
		return err
	}

	log := newHCLogger(s.cfg.Logger)
	if s.snaps, err = openSnapshots(s.cfg.Dir, k, log); err != nil {
		return err
	}

	var marked uint64
	if s.marker, marked, err = openMarker(s.cfg.Dir, k); err != nil {
		return err
	}

	for _, dir := range []string{filepath.Join(s.cfg.Dir, walDir), s.snaps.dir, s.cfg.Dir} {
		if err := atomicfile.SyncExisting(dir); err != nil {
			return err
		}
	}

	if err := checkMeta(filepath.Join(s.cfg.Dir, walDir, metadb.FileName)); err != nil {
		return err
	}
	s.wal, err = wal.Open(filepath.Join(s.cfg.Dir, walDir), wal.WithLogger(log),
		wal.WithSegmentSize(segmentBytes))
	if err != nil {
		return fmt.Errorf("open log: %w", err)
	}

	sealed := &sealedLog{WAL: s.wal, keys: k}
	var disk raft.LogStore = sealed
	if s.cfg.wrapLog != nil {
		disk = s.cfg.wrapLog(disk)
	}
	cache, err := raft.NewLogCache(256, disk)
	if err != nil {
		return err
	}
	s.log = &logStore{LogStore: cache, sealed: sealed, fsm: s.fsm, snaps: s.snaps}
	s.log.writes.writing, s.markerWrites.writing = s.cfg.Writing, s.cfg.Writing

	snapshot, err := s.snaps.restore(s.fsm)
	if err != nil {
		return err
	}
	if err := s.log.replay(s.fsm, snapshot, marked); err != nil {
		return err
	}
	if err := s.marker.set(s.fsm.applied.Load()); err != nil { // the log may be ahead of the marker
		return err
	}

	if s.progress.opened, err = s.lastIndex(); err != nil {
		return err
	}
	if err := s.catchUp.open(&s.cfg, s.fsm.applied.Load(), s.progress.opened); err != nil {
		return err
	}
	// The member finished catching up, but stopped before it removed the catch-up file.
	if target := s.catchUp.target; target > 0 && target <= s.fsm.applied.Load() {
		if err := s.removeCatchUpFile(); err != nil {
			return err
		}
	}

	if s.progress.opened > 0 {
		if err := os.RemoveAll(s.cfg.Dir + outdatedSuffix); err != nil {
			return err
		}
	}

	s.makeMetrics()
	return nil
}

// checkMeta returns an error if raft-wal's metadata file, a bbolt database, is truncated. Otherwise bbolt
// would panic, or later crash the process by reading past the end of the file.
func checkMeta(path string) error {
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil // raft-wal will create the file
	}
	if err != nil {
		return err
	}

	size := int64(0)
	db, err := bbolt.Open(path, 0o600, &bbolt.Options{ReadOnly: true})
	if err == nil {
		err = errors.Join(db.View(func(tx *bbolt.Tx) error { size = tx.Size(); return nil }), db.Close())
	}
	if err == nil && info.Size() < size {
		err = fault.New(fault.Invalid, "the file is truncated to %d of its %d bytes", info.Size(), size)
	}
	if err != nil {
		return fault.New(fault.Invalid, "%s is damaged: %w", path, err)
	}
	return nil
}

// Close releases the resources of a store that was opened but never run. Calling it after Run has no effect.
func (s *Store) Close() error {
	var err error
	s.once.Do(func() {
		close(s.closed)
		s.fsm.state.Close()

		if s.wal != nil {
			err = errors.Join(err, s.wal.Close())
		}
		if s.marker != nil {
			err = errors.Join(err, s.marker.close())
		}
		if s.unlock != nil {
			err = errors.Join(err, s.unlock())
		}
		if s.cfg.Transport != nil {
			err = errors.Join(err, ignoreClosed(s.cfg.Transport.Close()))
		}
	})
	return err
}

func ignoreClosed(err error) error {
	if errors.Is(err, net.ErrClosed) {
		return nil
	}
	return err
}
