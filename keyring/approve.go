package keyring

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
)

// AwaitsApproval reports whether the key is waiting for a second administrator's approval. It returns false
// for a key that is pending for any other reason.
func (k *Key) AwaitsApproval() bool {
	return k.State == KeyPending && k.NeedsApproval && k.ApprovedAt.IsZero()
}

func refuseUnapproved(k *Key) error {
	err := refuse(k, "pending: it awaits the approval of another administrator than %s", k.CreatedBy)
	return fault.WithCode(err, diag.ErrorKeyAwaitsApproval)
}

// ApproveRequest is a second administrator's approval of a key.
type ApproveRequest struct {
	Predecessor *Key // the key being replaced, if the approved key is a successor
	By          string
	Now         time.Time
}

// ApproveKey activates a key that is awaiting approval. It returns Denied if the approver issued the key or
// chose the rotator that created it. It returns Conflict if the key is not awaiting approval or has already
// expired.
//
// If the key is a successor, it takes over on approval, and the returned predecessor starts its grace period.
// Until then the predecessor is unaffected, so it may have been suspended, revoked or replaced by another key
// in the meantime. In that case ApproveKey returns Conflict.
//
// A key proposed by a rotator stays pending after approval. It takes over once its secret has been stored
// (see CompleteRotation).
func ApproveKey(k Key, r ApproveRequest) (approved Key, predecessor *Key, err error) {
	switch {
	case !k.AwaitsApproval():
		return k, nil, fault.New(fault.Conflict, "key %s: approve: it is not awaiting approval: it is %s", k.ID,
			k.State)
	case r.By == "" || r.By == k.CreatedBy:
		return k, nil, fault.New(fault.Denied,
			"key %s: %s requested it, so another administrator must approve it", k.ID, k.CreatedBy)
	case k.Proposed() && r.By == k.ScheduledBy:
		return k, nil, fault.New(fault.Denied,
			"key %s: %s chose node %s, which created the key, so another administrator must approve it", k.ID, r.By,
			k.ProposedBy)
	case over(k.ExpiresAt, r.Now):
		return k, nil, fault.New(fault.Conflict, "key %s: approve: it expired at %s: issue another key",
			k.ID, phrase.Time(k.ExpiresAt))
	}

	if err := validText("approved_by", r.By, MaxBy); err != nil {
		return k, nil, err
	}
	if k.Proposed() {
		k.ApprovedBy, k.ApprovedAt = r.By, r.Now
		return k, nil, nil
	}

	if k.Predecessor != "" {
		p := r.Predecessor
		switch {
		case p == nil || p.ID != k.Predecessor:
			return k, nil, fault.New(fault.Internal, "key %s: approve: its predecessor %s does not exist",
				k.ID, k.Predecessor)
		case !p.succeedable():
			return k, nil, fault.New(fault.Conflict,
				"key %s: approve: it cannot replace key %s, which is %s now", k.ID, p.ID, p.State)
		}
		retired := retire(*p, &k, k.ApprovalGrace, r.Now)
		predecessor = &retired
	}

	approved = k
	approved.ApprovedBy, approved.ApprovedAt = r.By, r.Now
	approved, err = ActivateKey(approved, r.Now)
	if err != nil {
		return k, nil, err
	}
	return approved, predecessor, nil
}

// FindAwaiting returns the key awaiting approval that ref identifies, either by the key's own ID or name or
// by its predecessor's ID. It returns NotFound if no key matches, Conflict if no matching key is awaiting
// approval, and Invalid if several are.
func (s *Snapshot) FindAwaiting(ref string) (*Key, error) {
	var known *Key
	var awaiting []*Key
	for _, k := range s.Keys {
		if ref == "" || k.ID != ref && k.Name != ref && k.Predecessor != ref {
			continue
		}
		known = k
		if k.AwaitsApproval() {
			awaiting = append(awaiting, k)
		}
	}

	switch {
	case known == nil:
		return nil, fault.About(fault.New(fault.NotFound, "there is no key with the id or name %.80q", ref),
			diag.Key.Ref(ref))
	case len(awaiting) == 0:
		return nil, fault.New(fault.Conflict, "key %.80q is not awaiting approval", ref)
	case len(awaiting) > 1:
		return nil, ambiguous("key", ref, "keys with this name are awaiting approval", awaiting,
			func(k *Key) string { return k.ID })
	}
	return awaiting[0], nil
}

// SuccessorAwaiting returns the key that will replace the key with the given ID once it is approved, or nil
// if there is none.
func (s *Snapshot) SuccessorAwaiting(id string) *Key {
	var found []*Key
	for _, k := range s.Keys {
		if id != "" && k.Predecessor == id && k.AwaitsApproval() {
			found = append(found, k)
		}
	}
	if len(found) == 0 {
		return nil
	}
	return slices.MinFunc(found, func(a, b *Key) int { return compareID(a.ID, b.ID) })
}
