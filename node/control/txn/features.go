package txn

import (
	"fmt"
	"slices"
	"strings"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/feature"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
)

// OutdatedError is returned for a change that uses features that some trusted nodes lack. Its kind is Denied.
type OutdatedError struct {
	Features []string
	Nodes    []*keyring.Node // by region and name
}

// maxNamed limits how many nodes an error message names.
const maxNamed = 20

func (e *OutdatedError) Error() string {
	var names []string
	for _, n := range e.Nodes[:min(len(e.Nodes), maxNamed)] {
		names = append(names, n.Name)
	}
	if more := len(e.Nodes) - maxNamed; more > 0 {
		names = append(names, fmt.Sprintf("%d more", more))
	}
	return fmt.Sprintf("the change uses %s, which these nodes lack: %s. "+
		"Upgrade, quarantine or remove them first", feature.Text(e.Features), strings.Join(names, ", "))
}

// Unwrap returns an error of kind Denied.
func (e *OutdatedError) Unwrap() error { return fault.New(fault.Denied, "nodes lack a feature") }

// Require returns an OutdatedError if a trusted node lacks one of the features. Each commit's writes are
// checked automatically, but a change that spans several commits should call Require before the first commit.
// Absent nodes are ignored, because they do not serve from an old view, and are quarantined if they return
// without a feature.
func (t *Tx) Require(features []string) error {
	if len(features) == 0 {
		return nil
	}
	refusal := &OutdatedError{}
	for _, n := range t.View.Keyring.TrustedNodes() {
		if missing := feature.Missing(features, n.Features); len(missing) > 0 && !t.View.Keyring.Absent(n) {
			refusal.Features, refusal.Nodes = feature.Union(refusal.Features, missing), append(refusal.Nodes, n)
		}
	}
	if len(refusal.Nodes) > 0 {
		slices.SortFunc(refusal.Nodes, keyring.CompareNodes)
		return refusal
	}
	return nil
}

// keepCompatible makes a commit safe for nodes of other releases. It preserves the unknown fields that a
// newer release wrote to each record. Features that a record newly uses must pass Require, and are marked as
// in use. Features that the record already used are not checked again, so that a node or a key can always be
// revoked.
func (t *Tx) keepCompatible(features feature.Table) error {
	var newFeatures []string
	for key, next := range t.puts {
		uses := state.FeaturesOf(next, features)
		// This read needs no guard, because any decision that depends on the record has already guarded it.
		switch old, err := t.store.Get(t.Ctx, key); {
		case fault.Is(err, fault.NotFound):
		case err != nil:
			return err
		case !strings.HasPrefix(key, state.PrefixBlob): // blobs are stored verbatim
			t.puts[key] = state.KeepUnknown(old, next)
			if len(uses) > 0 {
				uses = feature.Missing(uses, state.FeaturesOf(old, features))
			}
		}
		newFeatures = feature.Union(newFeatures, uses)
	}

	if err := t.Require(newFeatures); err != nil {
		return err
	}
	if t.batched && len(newFeatures) > 0 { // a node that lacks a feature may be joining in this commit
		after := Tx{View: t.viewWithWrites()}
		if err := after.Require(newFeatures); err != nil {
			return err
		}
	}
	if len(feature.Missing(newFeatures, t.View.FeaturesInUse())) == 0 {
		return nil
	}

	old, err := t.Get(state.PathFormat)
	if err != nil {
		return err
	}
	next := state.PutFormat(feature.Union(t.View.FeaturesInUse(), newFeatures))
	if old != nil {
		next = state.KeepUnknown(*old, next)
	}
	t.Put(next)
	return nil
}

// CheckFeatures returns an error if this node's binary lacks a feature that is in use. Such a node must not
// write, because it does not know the rules for the records that it would change.
func (w *Writer) CheckFeatures(v *state.View) error {
	if missing := feature.Missing(v.FeaturesInUse(), w.Features.Names()); len(missing) > 0 {
		return fault.New(fault.Unavailable, "cannot lead: %w", state.LacksInUse(missing))
	}
	return nil
}
