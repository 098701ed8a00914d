package migrate_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/statemap"
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/seal"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/migrate"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/tier"
)

var errInterrupted = errors.New("interrupted")

// memoryStore is an in-memory store that is always the leader, and fails after a set number of commits.
type memoryStore struct {
	*statemap.Map
	commits int
}

func newMemoryStore(entries []store.Entry, at store.Revision) *memoryStore {
	m, txn := &memoryStore{Map: statemap.New(store.Revision{}, 100)}, statemap.NewTxn()
	txn.Apply(entries)
	m.Publish(txn.Commit(at), nil)
	return m
}

func (m *memoryStore) Sync(context.Context) (store.Revision, error) { return m.Revision(), nil }

func (m *memoryStore) RunAsLeader(ctx context.Context, f func(context.Context, store.Term) error) error {
	return f(ctx, 7)
}

func (m *memoryStore) Commit(_ context.Context, t store.Txn) (store.Revision, error) {
	at := m.Revision()
	if err := t.Validate(); err != nil || t.Term != 7 {
		return at, fmt.Errorf("commit in term %d: %w", t.Term, err)
	}
	if m.commits--; m.commits < 0 {
		return at, errInterrupted
	}

	at.Index++
	txn := m.Current().Edit()
	change := store.Change{Revision: at, Entries: txn.Write(t.Puts, t.Deletes, at)}
	m.Publish(txn.Commit(at), []store.Change{change})
	return at, nil
}

// lead runs the migration as the given leader, and interrupts it after the given number of commits. It
// reports whether the migration finished, so that the leader's own work began.
func (m *memoryStore) lead(t *testing.T, as seal.Member, commits int) (began bool, err error) {
	t.Helper()
	m.commits = commits
	err = migrate.Store{Store: m, Member: as, Now: time.Now,
		Migrated: func(context.Context, store.Revision, []string) error { return nil },
		Enabled:  func(context.Context, store.Revision, []string) error { return nil },
	}.RunAsLeader(t.Context(), func(context.Context, store.Term) error { began = true; return nil })
	return began, err
}

func (m *memoryStore) watch(t *testing.T, as seal.Member) (next func() (store.Change, error, bool)) {
	t.Helper()
	w := migrate.Watcher{Reader: m, Member: as, Logger: slog.New(slog.DiscardHandler)}
	next, stop := iter.Pull2(w.Watch(t.Context(), store.Revision{}))
	t.Cleanup(stop)
	return next
}

func TestMigrationResumesAfterInterruptionAtEachCommit(t *testing.T) {
	t.Parallel()
	tier.LongWithoutRace(t)

	s := unpack(t, 1, "c2", "c3", "p1")
	entries, at := s.stored("c2")
	// Add so many records that neither the resources nor the deletions fit into one commit.
	for i := range store.MaxOps + 10 {
		entries = withResources(entries, route(fmt.Sprint("r", i), ""))
		entries = append(entries, store.Entry{Key: fmt.Sprint("receipt/", i), Revision: at})
	}
	leaders, proxy := []seal.Member{s.member("c2"), s.member("c3")}, s.member("p1")
	want := must.Get(state.Build(must.Get(migrate.Convert(entries, at, migrate.KeysOf(leaders[0]))).Entries, at))

	m := newMemoryStore(entries, at)
	next := m.watch(t, proxy)
	steps := 0
	for began := false; !began; steps++ {
		var err error
		if began, err = m.lead(t, leaders[steps%2], 1); began == errors.Is(err, errInterrupted) || steps > 20 {
			t.Fatalf("step %d: finished = %t, error = %v; want either an interruption or a finished migration, within 20 steps",
				steps, began, err)
		}

		c, err, _ := next()
		check(t, err)
		if began {
			continue // the last commit only enables features, in a state that needs no more conversion
		}

		v := must.Get(state.Build(c.Entries, c.Revision))
		if !c.Reset || c.Revision != m.Revision() || v.Config.Digest != want.Config.Digest {
			t.Errorf("step %d: the proxy's view at revision %s is not a reset to the fully migrated configuration at the latest revision",
				steps, c.Revision)
		}
		if _, err := proxy.Open(v.Keyring, keyring.GroupProxies, "user-client"); err != nil {
			t.Errorf("step %d: the proxy cannot decrypt the client secret: %v", steps, err)
		}
	}

	if steps < 6 {
		t.Errorf("the migration took %d steps, want at least 6", steps)
	}

	after := m.Current().List("")
	if v := s.checkMigratedState(after, m.Revision(), leaders[0]); v.Config.Digest != want.Config.Digest {
		t.Error("the configuration differs from the result of an uninterrupted migration, want the same digest")
	}
	for _, e := range entries { // sessions are checked against the revisions of these records
		have, _ := m.Current().Get(e.Key)
		if (strings.HasPrefix(e.Key, state.PrefixRevocation) || strings.HasPrefix(e.Key, state.PrefixSigningKey)) &&
			have.Revision != e.Revision {
			t.Errorf("record %s was rewritten, want its revision unchanged", e.Key)
		}
	}

	m.commits = 1
	must.Get(m.Commit(t.Context(), store.Txn{Term: 7, Puts: []store.Entry{{Key: "later"}}}))
	if c, _, _ := next(); c.Reset || len(c.Entries) != 1 {
		t.Errorf("a change after the migration has %d entries, want an incremental change with 1", len(c.Entries))
	}
	if began, err := m.lead(t, leaders[0], 0); !began {
		t.Errorf("the next leader tried to migrate again (error: %v), want no commits", err)
	}
}

func TestStateFormats2And3GainOnlyNameIDDefaultsFeaturesAndCutoffs(t *testing.T) {
	t.Parallel()
	for _, format := range []int{2, 3} {
		s := unpack(t, format, "c2")
		entries, at := s.stored("c2")
		m := newMemoryStore(entries, at)
		watched, _, _ := m.watch(t, s.member("c2"))()
		if began, err := m.lead(t, s.member("c2"), 2); !began {
			t.Errorf("format %d: the leader did not begin (error: %v), want at most two commits", format, err)
		}

		for who, converted := range map[string][]store.Entry{"watcher": watched.Entries, "leader": m.Current().List("")} {
			got, want := values(converted, ""), values(entries, "")
			_, hasDefaults := got[state.PathNameIDDefaults]
			delete(got, state.PathNameIDDefaults)
			delete(got, state.PathFormat)
			delete(got, state.PrefixSignInCutoff+state.AllCutoffs)
			delete(want, state.PathFormat)
			if !hasDefaults || !maps.Equal(got, want) {
				t.Errorf("format %d: the %s's state is not the stored state plus the NameID defaults", format, who)
			}
		}
		if began, err := m.lead(t, s.member("c2"), 0); !began {
			t.Errorf("format %d: the next leader tried to commit (error: %v), want no commits", format, err)
		}
	}
}

func TestUnmigratableStateIsNotCommittedOrPublished(t *testing.T) {
	t.Parallel()
	s := unpack(t, 1, "c2", "p1")
	good, at := s.stored("c2")
	bad := withResources(good, cedar(`forbid (principal, action == Action::"tcp", resource);`))

	for name, c := range map[string]struct {
		entries []store.Entry
		leader  string
	}{"a policy": {bad, "c2"}, "a leader without all keys": {good, "p1"}} {
		if began, err := newMemoryStore(c.entries, at).lead(t, s.member(c.leader), 0); began ||
			!errors.Is(err, migrate.ErrRefused) {
			t.Errorf("%s: leader started = %t, error = %v; want ErrRefused and no start", name, began, err)
		}
	}

	// An administrator corrects the configuration just as the node logs that it cannot use the state.
	m := newMemoryStore(bad, at)
	m.commits = 1
	correct := writerFunc(func() {
		must.Get(m.Commit(t.Context(), store.Txn{Term: 7, Puts: slices.DeleteFunc(good,
			func(e store.Entry) bool { return e.Key != state.PathManifest })}))
	})

	w := migrate.Watcher{Reader: m, Member: s.member("p1"), Logger: slog.New(slog.NewTextHandler(correct, nil))}
	for c, err := range w.Watch(t.Context(), store.Revision{}) {
		check(t, err)
		if c.Revision.Index != at.Index+1 {
			t.Errorf("revision of the first view = %s, want the revision after %s", c.Revision, at)
		}
		break
	}
}

type writerFunc func()

func (f writerFunc) Write(p []byte) (int, error) {
	f()
	return len(p), nil
}

// Release 0.2 found no recipient groups in the state of 0.1, so it created them again, with new keys and
// some new secrets. The migration must keep those secrets.
func TestMigrationKeepsSecretsCreatedByRelease02(t *testing.T) {
	t.Parallel()
	s := unpack(t, 1, "c2")
	entries, at := s.stored("c2")
	leader := s.member("c2")
	m := newMemoryStore(entries, at)

	for name, secret := range map[string]string{"control": "sign-ins", "proxies": "handoff", "gossip": "ring"} {
		g, key, err := seal.NewRecipientGroup(name, map[string][]byte{leader.Node: leader.Key.PublicKey()}, s.Time)
		check(t, err)
		made := must.Get(seal.NewSecret(key, secret, []byte("by 0.2"), s.Time))
		m.commits = 1
		must.Get(m.Commit(t.Context(), store.Txn{Term: 7,
			Puts: []store.Entry{state.PutRecipientGroup(&g), state.PutSecret(&made)}}))
	}

	_, err := m.lead(t, leader, 100)
	check(t, err)

	v := s.checkMigratedState(m.Current().List(""), m.Revision(), leader)
	if got := string(must.Get(leader.Open(v.Keyring, "control", "sign-ins"))); got != "by 0.2" {
		t.Error("the migration replaced a secret that 0.2 created, want it kept")
	}
}
