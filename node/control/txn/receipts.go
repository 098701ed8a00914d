package txn

import (
	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/txn/receipt"
)

// checkReceipt returns an error if the stored receipt shows that another attempt of the same API call, such
// as a client's retry, has overtaken this attempt. It also discards any receipt left over from a refused
// decision.
func (t *Tx) checkReceipt() error {
	call := receipt.From(t.Ctx)
	if call == nil {
		return nil
	}
	call.Take(0)

	stored, err := t.store.Get(t.Ctx, call.Key())
	switch {
	case fault.Is(err, fault.NotFound):
		return nil
	case err != nil:
		return err
	}
	return call.Check(&stored)
}

// addReceipt adds the receipt that the decision requested to the commit. A receipt never causes a commit by
// itself, and skips the commit checks because nodes do not act on it.
func (t *Tx) addReceipt() error {
	call := receipt.From(t.Ctx)
	if call == nil {
		return nil
	}
	moved := t.View.Revision.Epoch < t.View.Keyring.Mesh.EngineEpoch // the engine is read-only
	if t.Writes() == 0 && (!t.Certain || moved) {
		return nil
	}

	// Leave room for one more write, for the audit records. If the receipt does not fit, omit it rather than
	// fail a commit that may be a revocation.
	e, wanted := call.Take(batchBytes - t.size())
	if !wanted || max(t.Writes()+2, len(t.guards)+1) > store.MaxOps {
		return nil
	}

	stored, err := t.Get(e.Key) // the guard lets only one of two concurrent attempts commit
	if err != nil {
		return err
	}
	t.Put(e)
	return call.Check(stored)
}

// noteCommit records the outcome of a commit in the current call's receipt state.
func (t *Tx) noteCommit(at store.Revision, err error) {
	call := receipt.From(t.Ctx)
	refused := fault.Is(err, fault.Conflict) || fault.Is(err, fault.Invalid)
	if call == nil || refused {
		return
	}

	_, hasReceipt := t.puts[call.Key()]
	if hasReceipt || len(t.actions) > 0 {
		call.MarkChanged()
	}
	if hasReceipt && err == nil {
		call.Stored(at)
	}
}
