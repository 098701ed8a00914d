// Package migrate carries the replicated state of release 0.1 (format 1) over to format 2, which 0.2 reads as
// well. Convert is the one migration, and does no I/O. Snapshot files and recoveries use its result. A node
// decides by it until the leader has committed the same result (Watcher, Store).
//
// Invariants. A state has format 1 as long as it has a record below "audience/"; any other state is left as
// it is. A state that is partly migrated converts to the same result. Nobody is allowed whom 0.1 refused:
// what cannot be carried over is an error. Revocations and signing keys are not written, because
// sessions are judged by their revisions.
//
// It leaves to others the three places where a reader accepts what 0.1 wrote: Raft snapshots
// (cluster/raftstore), session tokens (node/session) and audit records (audit, internal/backup).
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

// The prefixes that only format 1 has.
const (
	prefixAudience = "audience/" // recipient groups
	prefixReceipt  = "receipt/"  // which node had a change when; the audit log has the changes
)

// ErrRefused begins each error of Convert.
var ErrRefused = errors.New("cannot migrate the state of iapmesh 0.1")

// Needed reports whether records of a state show that it has format 1.
func Needed(entries []store.Entry) bool {
	return slices.ContainsFunc(entries,
		func(e store.Entry) bool { return !e.Deleted && strings.HasPrefix(e.Key, prefixAudience) })
}

// Result is a state of format 2 or later.
type Result struct {
	Entries []store.Entry // in key order
	Notes   []string      // what an administrator should know: rules and fields that had no effect, and are gone
}

// Convert returns the whole state of a revision in the present format. It does not change entries. Its errors
// are Invalid.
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
	// Its error is about the resources. The last Build below reports what still cannot be read.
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

// conversion is a state while it is converted.
type conversion struct {
	at      store.Revision
	before  *keyring.Snapshot
	entries map[string]store.Entry
	notes   []string
}

// list returns the records below a prefix in key order, except those below other prefixes.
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
