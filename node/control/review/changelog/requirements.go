package changelog

import (
	"context"
	"encoding/json"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag/finding"
	"github.com/iapmesh/iapmesh/node/resource"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// lostRequirements reports other writers' MFA and device requirements that were pruned together with a route,
// if the proposal creates the route again without them.
func (p Proposal) lostRequirements(ctx context.Context, s Store, t *trail) (finding.List, error) {
	lost := map[resource.Ref]bool{}
	for _, r := range t.pruned.change.Resources {
		proposed := func(ch *iapmeshv1.ResourceChange) bool { return ch.Kind == r.Kind && ch.Name == r.Name }
		if r.Kind != "Policy" || r.Action != "delete" || slices.ContainsFunc(p.Changes, proposed) {
			continue
		}

		version, err := readVersion(ctx, s, refOf(r), r.HashBefore)
		if err != nil {
			return nil, err
		}
		var policy resource.Policy
		if json.Unmarshal(version.GetSpec(), &policy) == nil &&
			resource.RouteOfRequirement(policy.Cedar) == t.ref.Name {
			lost[refOf(r)] = true
		}
	}
	if len(lost) == 0 {
		return nil, nil
	}

	history, err := newWalk(ctx, s)
	if err != nil {
		return nil, err
	}

	var out finding.List
	for w := range history.writes() {
		switch {
		case len(lost) == 0:
			return out, nil
		case !lost[w.ref] || w.changed.GetAction() == "delete":
		case p.isBaseline(t, w):
			delete(lost, w.ref)
		case w.changed != nil:
			delete(lost, w.ref)
			out = append(out, t.finding(w, "creates the route again without "+w.ref.String()+", which reverts"))
		}
	}
	return out, nil
}
