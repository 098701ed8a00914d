package control

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// checkBases returns a Conflict if a resource no longer has the hash that the caller read, unless every
// change since then came from the export that is being applied. The past manifests record which export and
// which administrator made each change (docs/decisions/0110).
//
// Export IDs are stored with past manifests, because the current manifest lacks deleted resources and must
// fit in one commit.
func (c *Controller) checkBases(t *txn.Tx, current *iapmeshv1.Manifest, r request) error {
	walk := newBaseWalk(current, r)
	if walk.done() {
		return nil
	}

	history, written, err := c.pastManifests(t)
	if err != nil {
		return err
	}
	for _, e := range slices.Backward(history) {
		past := new(iapmeshv1.PastManifest)
		if err := proto.Unmarshal(e.Value, past); err != nil {
			return fault.New(fault.Internal, "decode %s: %w", e.Key, err)
		}
		if !walk.back(past, written) {
			break
		}
		if written, err = revision.Parse(strings.TrimPrefix(e.Key, state.PrefixPastManifest)); err != nil {
			return fault.New(fault.Internal, "decode %s: %w", e.Key, err)
		}
	}

	return walk.conflict()
}

// pastManifests returns the records of all manifests older than the one that t has read, oldest first. It
// also returns the revision of the manifest that t has read.
func (c *Controller) pastManifests(t *txn.Tx) ([]store.Entry, store.Revision, error) {
	current, err := t.Get(state.PathManifest)
	if err != nil || current == nil {
		return nil, store.Revision{}, err
	}

	entries, _, err := c.Store.List(t.Ctx, state.PrefixPastManifest)
	if err != nil {
		return nil, store.Revision{}, err
	}
	replacedMeanwhile := func(e store.Entry) bool { return e.Key >= state.PastManifestPath(current.Revision) }
	return slices.DeleteFunc(slices.Clone(entries), replacedMeanwhile), current.Revision, nil
}

// baseWalk walks backward through the past manifests to find out who changed each resource since the caller
// read it. The hash that the caller read is the resource's base. The maps are keyed by kind/name.
type baseWalk struct {
	bases   map[string][]byte
	exports map[string]string

	// by and at are the author and the timestamp of the manifest that the walk has reached.
	by string
	at time.Time

	// stale holds the resources that the walk has not yet traced back to their base, with their hashes in the
	// manifest that it has reached. The hash is empty if the resource is absent from that manifest.
	stale   map[string][]byte
	absent  map[string]bool   // resources with a stale base that no longer exist
	foreign map[string]string // conflicting resources, with a description of the change

	// fresh is used to detect that a change from an export was later reverted. It holds the exported resources
	// that the apply changes and whose current hash equals their base. Each maps to a description of the newest
	// change that did not come from its export, or to "". If the walk finds an even earlier change from the
	// export, that change has been reverted.
	fresh map[string]string
}

func (w *baseWalk) done() bool { return len(w.stale)+len(w.fresh) == 0 }

func newBaseWalk(current *iapmeshv1.Manifest, r request) *baseWalk {
	w := &baseWalk{bases: r.base, exports: r.exports, by: current.By, at: state.Time(current.At),
		stale: map[string][]byte{}, foreign: map[string]string{}, fresh: map[string]string{},
		absent: map[string]bool{}}

	hashes := make(map[string][]byte, len(current.Entries))
	for _, e := range current.Entries {
		hashes[e.Kind+"/"+e.Name] = e.Hash
	}
	for ref, base := range r.base {
		if !bytes.Equal(hashes[ref], base) {
			w.stale[ref], w.absent[ref] = hashes[ref], hashes[ref] == nil
		}
	}

	for ref, d := range r.set {
		key := ref.String()
		if base := r.base[key]; r.exports[key] != "" && len(base) > 0 && bytes.Equal(hashes[key], base) &&
			!bytes.Equal(d.Hash[:], base) {
			w.fresh[key] = ""
		}
	}
	return w
}

// back moves the walk back past the change made at the given revision, and reports whether to continue.
func (w *baseWalk) back(past *iapmeshv1.PastManifest, at store.Revision) bool {
	// An apply uses the same timestamp for its new manifest and for the ReplacedAt of the previous manifest.
	replacedAt, by := state.Time(past.ReplacedAt), w.by
	switch {
	case replacedAt.Before(w.at):
		return false // a history record is missing, so any change could have happened
	case replacedAt.After(w.at):
		by = "a restore"
	}

	when := func() string {
		return fmt.Sprintf("%s (revision %s, %s)", phrase.Time(replacedAt), at,
			confighistory.Reason(past.ReplacedBecause))
	}

	for _, before := range past.Differences {
		ref := before.Kind + "/" + before.Name
		w.noteFresh(ref, before.ReplacedByExport, func() string {
			return fmt.Sprintf("%s changed it back at %s", by, when())
		})

		after, undecided := w.stale[ref]
		if !undecided {
			continue
		}

		// A deleted resource appears in no file, so its deletion is attributed to every export in the same apply.
		verb, export := "changed", w.exports[ref]
		sameExport := before.ReplacedByExport == export
		switch {
		case len(after) == 0:
			verb, sameExport = "deleted", slices.Contains(past.ReplacedByExports, export)
		case len(before.Hash) == 0:
			verb = "created"
		}

		delete(w.stale, ref)
		switch {
		case export == "" || !sameExport:
			w.foreign[ref] = fmt.Sprintf("%s %s it at %s", by, verb, when())
		case !bytes.Equal(before.Hash, w.bases[ref]):
			w.stale[ref] = before.Hash
		}
	}

	w.by, w.at = past.By, state.Time(past.At)
	return !w.done()
}

// noteFresh updates w.fresh for a past change to ref. export is the ID of the export that made the change, if
// any.
func (w *baseWalk) noteFresh(ref, export string, describe func() string) {
	undone, fresh := w.fresh[ref]
	switch {
	case !fresh:
	case export == w.exports[ref]:
		delete(w.fresh, ref)
		if undone != "" {
			w.foreign[ref] = undone
		}
	case undone == "":
		w.fresh[ref] = describe()
	}
}

// conflict returns the error for the first resource that the walk has not traced back to its base.
func (w *baseWalk) conflict() error {
	refs := slices.AppendSeq(slices.Collect(maps.Keys(w.foreign)), maps.Keys(w.stale))
	if len(refs) == 0 {
		return nil
	}

	ref := slices.Min(refs)
	kind, name, _ := strings.Cut(ref, "/")
	object := diag.Resource(kind).Ref(name)
	change, known := w.foreign[ref]
	switch {
	case !known && w.absent[ref]:
		return fault.WithCode(fault.New(fault.Conflict, "%s: the resource does not exist, but the document has a "+
			"base. Either somebody changed it since you read it, by deleting it, or you renamed or copied another "+
			"resource's document", ref), diag.ErrorResourceChanged, object)
	case !known:
		change = "the mesh has no record of that change"
	}
	return fault.WithCode(fault.New(fault.Conflict,
		"%s: somebody changed it since you read it: %s. Review the current version (iapmesh get %s %s)", ref,
		change, kind, name), diag.ErrorResourceChanged, object)
}
