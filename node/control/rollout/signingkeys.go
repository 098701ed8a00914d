package rollout

import (
	"math"
	"slices"

	"github.com/iapmesh/iapmesh/internal/revision"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// namesPerKey is how many nodes a summary names for each key. It is small because there are as many keys as
// nodes.
const namesPerKey = 5

// maxNames limits the total number of node names in the rollouts of all signing keys. That many names take
// about 512 MB, which is the largest response that our clients accept. Without a limit, 5,000 lagging nodes
// would take gigabytes.
const maxNames = 6_000_000

// OfSigningKeys returns the status of each key, including its rollout. A summary names only a few nodes that
// are behind, plus the key's own node if it is behind and silent. The result is always a summary if it would
// otherwise exceed maxNames.
func (t *Tracker) OfSigningKeys(keys []*keyring.SigningKey, summary bool) []*iapmeshv1.SigningKeyStatus {
	// Keys that have not yet reached the same set of nodes share one rollout. That rollout is computed for the
	// newest of those keys, so that a concurrent report cannot make a key appear in force too early.
	reported := t.Reports.revisions()
	classes, newest := make([]string, len(keys)), map[string]revision.Revision{}
	var latest revision.Revision
	for i, k := range keys {
		classes[i] = lackedBy(reported, k.Revision)
		if !k.Revision.Before(newest[classes[i]]) {
			newest[classes[i]] = k.Revision
		}
		if latest.Before(k.Revision) {
			latest = k.Revision
		}
	}

	s := t.newSurvey(latest)
	rollouts, readiness := map[string]*iapmeshv1.Rollout{}, map[string]keyring.Readiness{}
	for class, at := range newest {
		rollouts[class], readiness[class] = s.rollout(at, namesPerKey)
	}

	names := 0
	for _, class := range classes {
		names += int(rollouts[class].MoreBehind + rollouts[class].MoreUnconfirmed)
	}
	if !summary && names > 0 && names <= maxNames {
		for class, at := range newest {
			rollouts[class], _ = s.rollout(at, math.MaxInt)
		}
	}

	var out []*iapmeshv1.SigningKeyStatus
	for i, k := range keys {
		r := rollouts[classes[i]]
		own := &iapmeshv1.Rollout{Revision: state.RevisionProto(k.Revision), InForce: r.InForce, Behind: r.Behind,
			Complete: r.Complete, AllNodes: r.AllNodes, Unconfirmed: r.Unconfirmed, MoreBehind: r.MoreBehind,
			MoreUnconfirmed: r.MoreUnconfirmed}
		if _, silent := slices.BinarySearch(readiness[classes[i]].Behind, k.Node); silent && r.MoreBehind > 0 {
			t.nameAsBehind(s.view, own, k.Node)
		}
		out = append(out, &iapmeshv1.SigningKeyStatus{Key: state.SigningKeyProto(k), Rollout: own,
			Revision: state.RevisionProto(k.Revision)})
	}
	return out
}

// nameAsBehind adds a node to r.Behind if the summary left it out.
func (t *Tracker) nameAsBehind(v *state.View, r *iapmeshv1.Rollout, id string) {
	n := v.Keyring.Nodes[id]
	if n == nil || slices.ContainsFunc(r.Behind, func(b *iapmeshv1.NodeBehind) bool { return b.NodeId == id }) {
		return
	}
	named, _ := t.describeBehind(v, []*keyring.Node{n}, 1)
	r.Behind, r.MoreBehind = slices.Concat(r.Behind, named), r.MoreBehind-1
}

// lackedBy returns a string with one byte for each reported revision. The byte is 1 if that revision is older
// than change.
func lackedBy(reported []revision.Revision, change revision.Revision) string {
	out := make([]byte, len(reported))
	for i, r := range reported {
		if r.Before(change) {
			out[i] = 1
		}
	}
	return string(out)
}

// revisions returns the distinct revisions in the nodes' latest reports.
func (r *Reports) revisions() (out []revision.Revision) {
	r.mu.Lock()
	defer r.mu.Unlock()
	seen := map[revision.Revision]bool{}
	for _, report := range r.reports {
		if at := state.RevisionOf(report.GetRevision()); !seen[at] {
			seen[at], out = true, append(out, at)
		}
	}
	return out
}
