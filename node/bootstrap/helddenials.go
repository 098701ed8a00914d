package bootstrap

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/catchup"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/control/restore"
	"github.com/iapmesh/iapmesh/node/denial"
	"github.com/iapmesh/iapmesh/node/identity"
	"github.com/iapmesh/iapmesh/node/state"
)

// heldDenials are the revocations that administrators signed without quorum and that the survivor enforces.
// They are valid only in the old epoch, so a recovery must write them into the new state.
type heldDenials struct {
	denials  []keyring.Denial
	problems []string // one sentence for each revocation that cannot be applied
}

// readHeldDenials reads the survivor's signed denials, and verifies them against the state that r recovers.
func readHeldDenials(id *identity.Identity, r *restore.Rebootstrap) (held heldDenials, err error) {
	entries, err := denial.ReadFile(id)
	if err != nil || len(entries) == 0 {
		return held, err
	}
	view, err := state.Build(r.Entries, r.Revision)
	if err != nil {
		return held, fault.New(fault.Invalid, "read the remaining state: %w", err)
	}

	for _, e := range entries {
		held.add(view.Keyring, e.SignedDenial, id.NodeID)
	}
	return held, nil
}

func (h *heldDenials) add(committed *keyring.Snapshot, signed *keyring.SignedDenial, survivor string) {
	// Verify the denial as of its signing time. A node without a leader enforces a denial of any age, because
	// an outage can outlast the denial's lifetime.
	if err := committed.CheckDenial(signed, signed.At); err != nil {
		if !committed.Refuses(&signed.Denial) && !errors.Is(err, keyring.ErrLifted) {
			h.problems = append(h.problems, fmt.Sprintf("The signed revocation of %s %s is not applied (%v). "+
				"If you still need it, repeat it once this node runs", signed.Kind, signed.Value, err))
		}
		return
	}

	d := signed.Denial
	d.By = "admin/" + committed.Admins[signed.By].Name
	d.Source = "node/" + survivor
	if d.Kind != keyring.DenyNode || d.Value != survivor {
		h.denials = append(h.denials, d)
		return
	}

	// The mesh needs its only control node. Revoke the node's session keys, as the node itself has done.
	h.problems = append(h.problems, fmt.Sprintf("This node (%s) was revoked without quorum, but stays trusted "+
		"because it is the only control node. Revoke it again after adding control nodes", survivor))
	for _, kid := range slices.Sorted(maps.Keys(committed.SigningKeys)) {
		if k := committed.SigningKeys[kid]; k.Node == survivor && k.Kind == keyring.SigningSession && k.Verifies() {
			d.Kind = keyring.DenySigningKey
			d.Value = kid
			h.denials = append(h.denials, d)
		}
	}
}

// readFetchedDenials returns the committed revocations that the survivor's engine lacks, but that the
// survivor fetched from another control node while it was cut off from the leader.
func readFetchedDenials(
	ctx context.Context, c *RecoverConfig, id *identity.Identity, r *restore.Rebootstrap,
) ([]keyring.Denial, error) {
	entries, at, err := catchup.Read(ctx, c.DataDir, id, c.Logger)
	if err != nil || !r.Revision.Before(at) {
		return nil, err
	}

	denials := control.FindForgotten(entries, r.Entries).Denials
	for i := range denials {
		denials[i].Source = "node/" + id.NodeID
	}
	return denials, nil
}
