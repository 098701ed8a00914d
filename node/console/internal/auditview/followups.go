package auditview

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/audit"
	"github.com/iapmesh/iapmesh/audit/auditfacts"
	"github.com/iapmesh/iapmesh/audit/auditsummary"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
)

// foldWithin is how soon after a change its follow-up must come to be folded. Later work keeps its own row,
// so that the list still shows what happened at that time.
const foldWithin = 10 * time.Minute

// FoldFollowUps moves the leader's follow-up work under the change that caused it, such as the replacement of
// shared keys under a node's quarantine. rows are newest first, and must be one page: an entry is folded only
// if its cause is among them, so every record stays on its page.
func FoldFollowUps(rows []*Entry) []*Entry {
	rowOf := map[*Entry]*Entry{} // for each folded entry, the row that contains it
	for i, e := range slices.Backward(rows) {
		if !isCommitted(&e.Record.Record) || e.Actor.Subject != "leader" {
			continue
		}
		at := slices.IndexFunc(rows[i+1:], func(earlier *Entry) bool {
			return isCommitted(&earlier.Record.Record) && follows(&e.Record.Record, &earlier.Record.Record)
		})
		if at < 0 {
			continue
		}

		row := rows[i+1+at]
		if outer := rowOf[row]; outer != nil {
			row = outer
		}
		if e.Time.Sub(row.Time) <= foldWithin {
			rowOf[e] = row
			row.followUps = append(row.followUps, e.Record)
		}
	}
	return slices.DeleteFunc(slices.Clone(rows), func(e *Entry) bool { return rowOf[e] != nil })
}

// isCommitted reports whether a control node wrote the record about an action that took effect. Forged
// records have a kind of their own.
func isCommitted(r *audit.Record) bool {
	writers, _ := audit.WhoWrites(r.Kind)
	return writers == audit.ControlNodes && auditfacts.Of(r).Result == auditfacts.Succeeded
}

// follows reports whether the leader's step continues the earlier record. Records do not name their cause, so
// the two are matched by the revision, keys or nodes that both of them name.
func follows(step, earlier *audit.Record) bool {
	cur, prev := step.Detail, earlier.Detail
	same := func(curKey, prevKey string) bool { return cur[curKey] != "" && cur[curKey] == prev[prevKey] }

	switch cause := prev["action"]; cur["action"] {
	case "change.in_force":
		return same("of", "action") && same("revision", "revision")
	case "node.rebind":
		return cause == "key.rotate" && same("from", "key") && same("to", "successor") ||
			cause == "key.approve" && same("from", "predecessor") && same("to", "key")
	case "group.remove-members": // a count means that the list of nodes is incomplete
		return cur["count"] == "" && containsAll(removedNodes(prev), auditsummary.Items(cur["gone"]))
	case "signing-key":
		return cause == "signing-key.rotate" && slices.Contains(auditsummary.Items(prev["kids"]), cur["kid"])
	case "ca.activate":
		return cause == "ca.prepare" && same("serial", "serial")

	// These steps name no key, but only one rotation of the gossip key runs at a time.
	case "gossip.use":
		return cause == "gossip.install" || prev["group"] == keyring.GroupGossip
	case "gossip.remove":
		return cause == "gossip.use"
	}
	return false
}

// removedNodes returns the IDs of the nodes that an action removed from the mesh.
func removedNodes(detail map[string]string) []string {
	switch detail["action"] {
	case "key.revoke":
		return auditsummary.Items(detail["nodes"])
	case "revoke.node":
		return []string{detail["value"]}
	case "node.quarantine", "node.remove", "node.leave", "node.left":
		return []string{detail["node"]}
	}
	return nil
}

// containsAll reports whether subset is a non-empty subset of all.
func containsAll(all, subset []string) bool {
	return len(subset) > 0 && !slices.ContainsFunc(subset,
		func(id string) bool { return !slices.Contains(all, id) })
}

// followUpsFold lists an entry's follow-ups, or returns nil if it has none.
func followUpsFold(r *web.Request, e *Entry) *ui.Fold {
	n := len(e.followUps)
	if n == 0 {
		return nil
	}

	fold := &ui.Fold{Summary: ui.Number(n) + " follow-up " + ui.Plural(n, "entry", "entries") + " by the leader"}
	for _, step := range e.followUps {
		fold.Items = append(fold.Items, ui.Cell{Text: Sentence(r, &step.Record), Small: ui.Clock(step.Time),
			SmallLink: RecordURL(step)})
	}
	return fold
}
