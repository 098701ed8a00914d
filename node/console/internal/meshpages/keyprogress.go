package meshpages

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	"github.com/iapmesh/iapmesh/node/state"
)

// revocationShownFor is how long a key's page shows the rollout of its revocation. A new leader knows nothing
// about a node that is down, so the page would otherwise doubt a revocation that the node applied long ago.
const revocationShownFor = 24 * time.Hour

// entryTimeout limits how long the page waits for the store, which is remote with etcd.
const entryTimeout = 2 * time.Second

// keyProgress shows how far a key's revocation or rotation has spread. It returns nil if there is none.
func keyProgress(r *web.Request, k *keyring.Key, chain []keyring.Branch) *ui.Progress {
	if k.State == keyring.KeyRevoked {
		return revocationProgress(r, k)
	}

	at := slices.IndexFunc(chain, func(b keyring.Branch) bool { return b.Key == k })
	if at < len(chain)-1 {
		return rotationProgress(r, chain[at:], "a newer key")
	}
	if heading := awaitedSuccessor(r, k); heading != "" {
		return &ui.Progress{ID: web.ProgressID, Heading: heading}
	}
	if at == 0 {
		return nil
	}

	// The newest key shows the rotation that created it, until the old key has no nodes and no grace period.
	f := rotationProgress(r, chain[at-1:], "this key")
	if _, works := keyState(chain[at-1].Key, r.Now()); f == nil || f.Done == f.All && !works {
		return nil
	}
	return f
}

// awaitedSuccessor says what a rotation is waiting for before the new key takes over. It returns "" if no
// rotation has begun.
func awaitedSuccessor(r *web.Request, k *keyring.Key) string {
	switch {
	case slices.ContainsFunc(pendingSuccessors(r, k), (*keyring.Key).AwaitsApproval):
		return "Rotation: the new key is awaiting approval"
	case keyring.RotationDue(*k, r.Now()):
		return "Rotation: waiting for " + r.NodeName(k.Rotator) + " to generate and store the new key"
	}
	return ""
}

// rotationProgress shows which nodes have moved from the first key of a chain to a later key, which the text
// calls target. It returns nil if the first key was suspended or revoked instead of being retired.
func rotationProgress(r *web.Request, chain []keyring.Branch, target string) *ui.Progress {
	old, next := chain[0].Key, chain[1].Key
	if old.State != keyring.KeyRetiring && old.State != keyring.KeyRetired {
		return nil
	}

	later := map[string]bool{}
	for _, b := range chain[1:] {
		later[b.Key.ID] = true
	}

	f := &ui.Progress{ID: web.ProgressID}
	for _, n := range r.View.Keyring.NodesByRegion() {
		switch _, moves := keyring.FollowRotation(*n, old, next); {
		case !n.Trusted():
		case later[n.BoundKey]:
			f.Add(n, ui.NodeDone, "Bound to "+target)
		case moves:
			f.Add(n, ui.NodeWaiting, "Waiting")
		case n.BoundKey == old.ID:
			f.Add(n, ui.NodeLate, "Bound to the old key")
			f.Advice = "Nodes do not move to the new key while it is " + string(next.State) + "."
		}
	}

	f.Heading = "Rotation: " + target + " has taken over"
	if f.All > 0 {
		f.Heading = fmt.Sprintf("Rotation: %d of %s %s bound to %s", f.Done, ui.Count(f.All, "node"),
			ui.Plural(f.Done, "is", "are"), target)
	}
	return f
}

// revocationProgress shows which nodes enforce a recent revocation. It returns nil if the revocation's
// revision is unknown or precedes a restore, because the nodes' reports then prove nothing.
func revocationProgress(r *web.Request, k *keyring.Key) *ui.Progress {
	// The view includes revocations that were sent to this node while no leader could commit them.
	if r.NoLeader && r.Now().Sub(k.RevokedAt) <= revocationShownFor {
		return &ui.Progress{ID: web.ProgressID,
			Heading: "Without a leader, it is unknown whether other nodes enforce this revocation"}
	}

	decided := k.CascadeRevision
	if r.Entry == nil || decided.IsZero() || decided.Epoch != r.View.Revision.Epoch {
		return nil
	}

	// A large cascade takes several commits, and a key can be revoked again with a stronger cascade.
	last, when := state.KeyPath(k.ID), k.RevokedAt
	for _, n := range r.View.Keyring.NodesUnder(k.ID) {
		if stoppedByCascade(k, n) && decided.Before(n.StateRevision) {
			last, decided, when = state.NodePath(n.ID), n.StateRevision, n.StateSince
		}
	}
	if r.Now().Sub(when) > revocationShownFor {
		return nil
	}

	// The revision inside a record is the state before its commit, so a node at that revision lacks the
	// revocation. Only the store knows the revision of the commit.
	ctx, cancel := context.WithTimeout(r.Context(), entryTimeout)
	defer cancel()
	entry, err := r.Entry(ctx, last)
	if err != nil {
		return nil
	}
	return r.Rollout("revocation", entry.Revision)
}

// stoppedByCascade reports whether a node is in the state that its revoked key's cascade demands.
func stoppedByCascade(k *keyring.Key, n *keyring.Node) bool {
	return k.Cascade != keyring.CascadeKeep && n.State == keyring.NodeRevoked ||
		k.Cascade == keyring.CascadeQuarantine && n.State == keyring.NodeQuarantined
}

// cascadeText counts a revoked key's nodes by state. It returns "" for other keys, and if there are no nodes.
func cascadeText(r *web.Request, k *keyring.Key) string {
	if k.State != keyring.KeyRevoked {
		return ""
	}

	var quarantined, revoked, trusted int
	for _, n := range r.View.Keyring.NodesUnder(k.ID) {
		switch {
		case n.State == keyring.NodeQuarantined:
			quarantined++
		case n.State == keyring.NodeRevoked:
			revoked++
		case n.Trusted():
			trusted++
		}
	}

	var counts []string
	add := func(n int, state string) {
		if n > 0 {
			counts = append(counts, ui.Number(n)+ui.Plural(n, " is ", " are ")+state)
		}
	}
	add(revoked, "revoked")
	add(quarantined, "quarantined")
	add(trusted, "still trusted")
	if len(counts) == 0 {
		return ""
	}

	text := "Of this key's nodes, " + ui.List(counts) + "."
	if trusted > 0 && k.Cascade != keyring.CascadeKeep {
		text += " A trusted node was either released, or has not been reached by the cascade."
	}
	return text
}
