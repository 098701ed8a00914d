package txn

import (
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// stampEvents writes the revision of the transaction's view into each record in which the commit creates a
// key or withdraws trust, as a revocation does. These commits are serialized, so the revisions order the
// events regardless of the leaders' clocks. A record's store revision cannot be used for this, because it
// changes with every write, restore and engine migration.
func (t *Tx) stampEvents() (err error) {
	s := stamper{state.RevisionProto(t.View.Revision)}
	for path := range t.puts {
		switch {
		case strings.HasPrefix(path, state.PrefixNode):
			err = editPut(t, path, s.node)
		case strings.HasPrefix(path, state.PrefixKey):
			err = editPut(t, path, s.key)
		case strings.HasPrefix(path, state.PrefixSigningKey):
			err = editPut(t, path, s.signingKey)
		case strings.HasPrefix(path, state.PrefixAuthority):
			err = editPut(t, path, s.authority)
		case strings.HasPrefix(path, state.PrefixRecipientGroup):
			err = editPut(t, path, s.group)
		}
		if err != nil {
			return fmt.Errorf("add the revision to %s: %w", path, err)
		}
	}

	return nil
}

// editPut modifies a record that the commit is about to write. It calls change with the stored record, which
// is empty if there is none, and the new record.
func editPut[T any, P interface {
	*T
	proto.Message
}](t *Tx, path string, change func(was, next P)) error {
	stored, err := t.store.Get(t.Ctx, path)
	if err != nil && !fault.Is(err, fault.NotFound) {
		return err
	}

	e, was, next := t.puts[path], P(new(T)), P(new(T))
	_ = proto.Unmarshal(stored.Value, was) // a commit may replace a corrupt record
	if err := proto.Unmarshal(e.Value, next); err != nil {
		return err
	}

	change(was, next)
	e.Value, err = proto.MarshalOptions{Deterministic: true}.Marshal(next)
	t.puts[path] = e
	return err
}

// stamper sets the revision fields of a commit's records. It detects events by comparing each record with the
// record that it replaces.
type stamper struct{ at *iapmeshv1.Revision }

func (s stamper) node(was, n *iapmeshv1.Node) {
	switch {
	case (&keyring.Node{State: state.NodeStateOf(n.State)}).Trusted():
		n.StateRevision = nil
	case was.Id == "" && n.State == iapmeshv1.NodeState_NODE_STATE_LEFT: // the node left in an earlier commit
	case was.State != n.State:
		n.StateRevision = s.at
	}
}

func (s stamper) key(was, k *iapmeshv1.ProvisioningKey) {
	switch {
	case was.Id == "" && k.CreatedRevision == nil: // a key from a snapshot keeps its revision
		k.CreatedRevision = s.at
	case was.Id != "" && was.Cascade != k.Cascade:
		k.CascadeRevision = s.at
	}
}

func (s stamper) signingKey(was, k *iapmeshv1.SigningKey) {
	if was.Kid == "" && k.Kind != iapmeshv1.SigningKeyKind_SIGNING_KEY_KIND_SESSION {
		k.CreatedRevision = s.at
	}
}

func (s stamper) authority(was, a *iapmeshv1.Authority) {
	if was.Serial == "" {
		a.CreatedRevision = s.at
	}
}

func (s stamper) group(was, g *iapmeshv1.RecipientGroup) {
	if was.Version != g.Version {
		g.KeyRevision = s.at
	}
}
