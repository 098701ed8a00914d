package control

import (
	"context"
	"encoding/hex"
	"errors"
	"strings"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/resource"
	"github.com/iapmesh/iapmesh/node/resource/confighistory"
	"github.com/iapmesh/iapmesh/node/state"
	"github.com/iapmesh/iapmesh/node/state/storedcert"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	// maxOvertaken is how many times owners' changes can force an editor's change to be reviewed again. After
	// that, owners must wait for the editor's change. Without a limit, an owner's long Terraform run would
	// starve every editor.
	maxOvertaken = 3

	maxReviews = 16 // maximum review attempts for one change
)

var errStaleReview = errors.New("the mesh changed during the review")

// ctxMutex is a mutex whose waiters can be canceled. The channel must have capacity 1.
type ctxMutex chan struct{}

func (t ctxMutex) lock(ctx context.Context) error {
	select {
	case t <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fault.New(fault.Unavailable, "wait for other changes to the configuration: %w", ctx.Err())
	}
}

func (t ctxMutex) unlock() { <-t }

// applyRun holds the state of one Apply or Delete call. Reviewing a change can take many seconds, so the
// review runs without the write lock, which revocations need. The commit takes the lock, rechecks the
// caller's permissions, and proceeds only if the configuration has not changed since the review.
type applyRun struct {
	controller *Controller
	request
	sent map[resource.Ref]resource.Document // request.set as the caller sent it, with any placeholders

	checked  *checkedChange
	rollback finding.List
	applied  Applied
}

// apply reviews and commits the change, and starts over if the review has become stale.
func (a *applyRun) apply(ctx context.Context) error {
	for retries := range maxReviews {
		err := a.attempt(ctx, belowOwner(ctx) && retries < maxOvertaken)
		if !errors.Is(err, errStaleReview) {
			return err
		}
	}
	return fault.New(fault.Unavailable, "apply the configuration: %w %d times: try again", errStaleReview,
		maxReviews)
}

// attempt reviews and commits once. An optimistic attempt lets other changes to the configuration commit
// during its review.
func (a *applyRun) attempt(ctx context.Context, optimistic bool) error {
	if optimistic {
		if err := a.review(ctx); err != nil {
			return err
		}
	}

	if err := a.controller.configChange.lock(ctx); err != nil {
		return err
	}
	defer a.controller.configChange.unlock()

	if !optimistic {
		if err := a.review(ctx); err != nil {
			return err
		}
	}
	return a.commit(ctx)
}

// review compiles and analyzes the change. It writes nothing, so a refused change leaves no blobs behind.
func (a *applyRun) review(ctx context.Context) (err error) {
	c := a.controller
	a.applied.Revision, err = c.ActConcurrently(ctx, "apply the configuration", func(t *txn.Tx) error {
		m, err := a.authorize(t)
		if err != nil {
			return err
		}

		if !a.checked.isValidFor(m, t.View) {
			a.checked, err = c.check(t, m, a.request)
			if err != nil {
				return err
			}
		}
		if err := a.accept(t); err != nil {
			return err
		}

		// Compute the rollback warning only once. Storing the blobs marks their features as used, so a repeated
		// review would miss the warning.
		if a.rollback == nil {
			a.rollback = rollbackFindings(c.Features, t.View, a.checked)
		}
		if a.proposal.Request.DryRun {
			return nil
		}
		return c.Admits(a.checked.action)
	})
	return err
}

// commit commits the reviewed change. It returns errStaleReview if the review is out of date.
func (a *applyRun) commit(ctx context.Context) (err error) {
	c, by, req := a.controller, a.proposal.By, a.proposal.Request
	if a.applied.changed() {
		if err := c.putBlobs(ctx, a.set); err != nil {
			return err
		}
	}

	a.applied.Revision, err = c.Act(ctx, "apply the configuration", func(t *txn.Tx) error {
		m, err := a.authorize(t)
		if err != nil {
			return err
		}
		if !a.checked.isValidFor(m, t.View) {
			return errStaleReview
		}
		if err := a.accept(t); err != nil {
			return err
		}

		details := map[string]string{"reason": req.Reason, "manifest": hex.EncodeToString(a.applied.Digest[:]),
			"changes": a.applied.summary()}
		if len(a.checked.confirmed) > 0 {
			details["confirmed"] = strings.Join(a.checked.confirmed, ", ")
		}
		t.Record(a.checked.action, by, details)
		if !a.applied.changed() {
			return nil
		}

		a.complete(ctx, t.View.Keyring)
		c.Source.Expect(a.checked.config)
		manifest := state.PutManifest(a.checked.manifest(by, t.Now))
		return t.ReplaceManifest(manifest.Value, a.checked.forHistory(req))
	})
	return err
}

// authorize reads the manifest and checks an editor's permissions. This check is never cached with the
// review.
func (a *applyRun) authorize(t *txn.Tx) (*iapmeshv1.Manifest, error) {
	m, err := t.Manifest()
	if err != nil {
		return nil, err
	}

	a.set, err = a.controller.withStoredHeaders(t.Ctx, m, a.sent)
	if err != nil {
		return nil, err
	}

	a.editor, err = editorOf(t, a.proposal.Request.DryRun)
	if err != nil {
		return nil, err
	}
	return m, a.editor.checkRequest(m, a.request)
}

// accept checks the reviewed change against the current nodes, features and secrets, and stores it in
// a.applied.
func (a *applyRun) accept(t *txn.Tx) error {
	checked := a.checked
	if err := a.editor.checkResult(checked, a.controller.Features); err != nil {
		return err
	}

	if err := checked.refusal(a.proposal.Request.DryRun); err != nil {
		return err
	}

	// A secret can be replaced between the review and the commit, so this check is never cached.
	certificates := storedcert.Change{Before: t.View, After: checked.config.Settings, Now: t.Now,
		Undo: a.proposal.Request.Via == confighistory.ViaUndo}
	if err := certificates.Check(a.controller.Secrets.Member); err != nil {
		return err
	}

	a.applied = Applied{Changes: checked.changes, Digest: checked.config.Digest, widenings: checked.widenings,
		adopted: checked.adopted, reapplied: len(checked.reapplied) > 0}
	return t.Require(checked.features)
}
