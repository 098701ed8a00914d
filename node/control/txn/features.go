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

// OutdatedError refuses a change that uses features which trusted nodes lack. Its kind is Denied.
type OutdatedError struct {
	Features []string
	Nodes    []*keyring.Node // by region and name
}

// maxNamed bounds the nodes in the text of an error.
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

// Unwrap gives the kind.
func (e *OutdatedError) Unwrap() error { return fault.New(fault.Denied, "nodes lack a feature") }

// Require returns an OutdatedError if a trusted node lacks one of the features. Every commit is checked for
// what it writes; a change of several commits calls Require before the first. An absent node does not count:
// it serves by no old view, and is quarantined if it returns without a feature.
func (t *Tx) Require(features []string) error {
	if len(features) == 0 {
		return nil
	}
	refusal := &OutdatedError{}
	for _, n := range t.View.Keyring.TrustedNodes() {
		if lacks := feature.Missing(features, n.Features); len(lacks) > 0 && !t.View.Keyring.Absent(n) {
			refusal.Features, refusal.Nodes = feature.Union(refusal.Features, lacks), append(refusal.Nodes, n)
		}
	}
	if len(refusal.Nodes) > 0 {
		slices.SortFunc(refusal.Nodes, keyring.CompareNodes)
		return refusal
	}
	return nil
}

// keepCompatible makes a commit safe for nodes of other releases. Each record keeps what a newer release
// wrote into it. What a record begins to use passes the feature gate, and is noted as in use. What it used
// before is not checked again, so that a node or a key can always be revoked.
func (t *Tx) keepCompatible(features feature.Table) error {
	if err := t.keepNameIDDefaults(); err != nil {
		return err
	}
	begun := t.Enables
	for key, next := range t.puts {
		uses := state.FeaturesOf(next, features)
		switch old, err := t.store.Get(t.Ctx, key); { // whoever depends on it has guarded it
		case fault.Is(err, fault.NotFound):
		case err != nil:
			return err
		case !strings.HasPrefix(key, state.PrefixBlob): // a blob is its content
			t.puts[key] = state.KeepUnknown(old, next)
			if len(uses) > 0 {
				uses = feature.Missing(uses, state.FeaturesOf(old, features))
			}
		}
		begun = feature.Union(begun, uses)
	}
	if err := t.Require(begun); err != nil {
		return err
	}
	if len(feature.Missing(begun, t.View.FeaturesInUse())) == 0 {
		return nil
	}
	old, err := t.Get(state.PathFormat)
	if err != nil {
		return err
	}
	next := state.PutFormat(feature.Union(t.View.FeaturesInUse(), begun, []string{feature.Gate}))
	if old != nil {
		next = state.KeepUnknown(*old, next)
	}
	t.Put(next)
	return nil
}

// CheckFeatures returns an error if this node's program lacks a feature that is in use. It must not write
// then: it does not know the rules of what it would change.
func (w *Writer) CheckFeatures(v *state.View) error {
	if lacks := feature.Missing(v.FeaturesInUse(), w.Features.Names()); len(lacks) > 0 {
		return fault.New(fault.Unavailable, "cannot lead: %w", state.LacksInUse(lacks))
	}
	return nil
}
