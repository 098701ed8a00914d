package raftstore_test

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"testing"

	"github.com/iapmesh/iapmesh/cluster/raftstore"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/testkit/txntest"
)

func TestCommitIsNotAcknowledgedIfCommitMarkerWriteFails(t *testing.T) {
	t.Parallel()
	g := newGroup(t, 1, func(_ int, c *raftstore.Config) { c.DiskStall = diskStallLimit })
	m := g.leader()
	before := g.commit(txntest.Put("ana", "allowed"))
	if err := m.BreakMarker(); err != nil {
		t.Fatal(err)
	}

	if _, err := m.Commit(t.Context(), txntest.Put("ana", "blocked")); !errors.Is(err, store.ErrInDoubt) {
		t.Fatalf("Commit with a broken marker: got error %v, want ErrInDoubt", err)
	}
	if got := m.Revision(); got != before {
		t.Errorf("readers see revision %s, want %s", got, before)
	}
	if _, err := m.Sync(t.Context()); err == nil {
		t.Error("Sync succeeded although the state lacks a commit, want an error")
	}
	if err := m.WriteSnapshot(t.Context()); err == nil {
		t.Error("WriteSnapshot succeeded although the state lacks a commit, want an error")
	}

	err := <-m.done
	m.done <- err
	if !errors.Is(err, raftstore.ErrDiskFailed) {
		t.Errorf("Run: got error %v, want ErrDiskFailed", err)
	}
}

// If a write replaced the newest mark, a power cut during that write would lose a reported commit.
func TestCommitMarkerWritesAlternateSlotsAcrossRestarts(t *testing.T) {
	t.Parallel()
	const slot = 64
	g := newGroup(t, 1, fastTiming)
	m := g.leader()
	commit := func() []byte {
		g.commit(txntest.Put("k", "v"))
		content, err := os.ReadFile(filepath.Join(m.cfg.Dir, "applied"))
		if err != nil {
			t.Fatal(err)
		}
		return content
	}

	versions := [][]byte{commit()}
	for range 2 {
		m.end(t)
		m = g.start(m.cfg, m.addr)
		g.members[0] = m
		versions = append(versions, commit())
	}

	first, last := versions[0], versions[2]
	if bytes.Equal(first[:slot], last[:slot]) || bytes.Equal(first[slot:], last[slot:]) {
		t.Error("two consecutive marks were written to the same slot, want them to alternate")
	}
}
