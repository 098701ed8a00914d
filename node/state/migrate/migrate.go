// Package migrate converts the replicated state of earlier releases, so that other packages know only its
// current form. Convert turns the state of release 0.1 (format 1) into format 2, and WithNameIDDefaults adds
// a record that releases before 0.4 did not write. Neither does I/O, and restores and recoveries use their
// results. A node serves from the converted state (Watcher) until the leader has committed the same result
// (Store). A conversion writes only what the previous release can read, so that a rollback stays possible.
//
// Invariants: A state has format 1 as long as it has a record under "audience/", and Convert leaves any other
// state unchanged. A partially migrated state converts to the same result. The migration never grants access
// that 0.1 denied, so anything that cannot be converted is an error. Revocations and signing keys are not
// rewritten, because session validity depends on their revisions.
//
// Three other kinds of 0.1 data are handled by their readers: Raft snapshots (cluster/raftstore), session
// tokens (node/signin/session) and audit records (audit.Complete).
package migrate

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// Key prefixes that exist only in format 1.
const (
	prefixAudience = "audience/" // recipient groups
	prefixReceipt  = "receipt/"  // per-node delivery times of changes; the audit log keeps the changes
)

// ErrRefused is wrapped by every error that Convert returns.
var ErrRefused = errors.New("cannot migrate the state of iapmesh 0.1")

// Needed reports whether the entries belong to a state in format 1.
func Needed(entries []store.Entry) bool {
	return slices.ContainsFunc(entries,
		func(e store.Entry) bool { return !e.Deleted && strings.HasPrefix(e.Key, prefixAudience) })
}

// Result holds the converted state, in format 2 or later.
type Result struct {
	Entries []store.Entry // in key order
	Notes   []string      // messages for administrators, such as removed rules and fields that had no effect
}

// Convert converts the full state at a revision to the current format. It does not modify entries. All errors
// have kind Invalid.
func Convert(entries []store.Entry, at store.Revision, keys Keys) (Result, error) {
	if !Needed(entries) {
		return Result{Entries: entries}, nil
	}

	c := &conversion{at: at, entries: make(map[string]store.Entry, len(entries))}
	for _, e := range entries {
		if !strings.HasPrefix(e.Key, prefixReceipt) {
			c.entries[e.Key] = e
		}
	}

	// Ignore the error, which is about the unconverted resources. The final Build below reports anything that
	// is still unreadable.
	before, _ := state.Build(c.list("", state.PrefixBlob, prefixAudience), at)
	c.before = before.Keyring

	c.keys()
	err := errors.Join(c.groups(keys), c.nodes(), c.resources())
	out := Result{Entries: c.list(""), Notes: c.notes}

	if err == nil {
		_, err = state.Build(out.Entries, at)
	}
	if err != nil {
		return Result{}, fault.Wrap(fault.Invalid, fmt.Errorf("%w: %w", ErrRefused, err))
	}
	return out, nil
}

// conversion holds the state during a migration.
type conversion struct {
	at      store.Revision
	before  *keyring.Snapshot
	entries map[string]store.Entry
	notes   []string
}

// list returns the records under prefix in key order, excluding those under any prefix in except.
func (c *conversion) list(prefix string, except ...string) (out []store.Entry) {
	for _, key := range slices.Sorted(maps.Keys(c.entries)) {
		below := func(prefix string) bool { return strings.HasPrefix(key, prefix) }
		if below(prefix) && !slices.ContainsFunc(except, below) {
			out = append(out, c.entries[key])
		}
	}
	return out
}

func (c *conversion) put(e store.Entry) {
	e.Revision = c.at
	c.entries[e.Key] = e
}

func (c *conversion) putMessage(key string, m proto.Message) error {
	value, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		return fmt.Errorf("encode %s: %w", key, err)
	}
	c.put(store.Entry{Key: key, Value: value})
	return nil
}

func (c *conversion) note(format string, args ...any) {
	c.notes = append(c.notes, fmt.Sprintf(format, args...))
}

func decode(e store.Entry, m proto.Message) error {
	if err := proto.Unmarshal(e.Value, m); err != nil {
		return fmt.Errorf("decode %s: %w", e.Key, err)
	}
	return nil
}
