package meshpages

import (
	"fmt"
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/keyname"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type keyPage struct {
	Problems []ui.Problem
	Rotation *ui.Progress
	Tree     []branch
	Earlier  string // a note on the keys that Tree omits
	Activity []ui.Cell
	AuditURL string
	Facts    []ui.Cell
	Actions  []ui.Action
	Needs    ui.Cell // explains a missing button; Small is the equivalent CLI command
}

// branch is one key of a rotation chain, together with the nodes that joined using that key.
type branch struct {
	Name, State ui.Cell
	Nodes       []leaf
	Pages       *ui.Pager
}

type leaf struct {
	Name, State   ui.Cell
	Region, Small string
}

func showKey(r *web.Request) (*web.Page, error) {
	covered, err := keyname.Covered(r.View.Keyring.Keys, r.PathValue("key"), r.Now())
	if err != nil {
		return nil, err
	}
	k := covered[0]

	now, chain := r.Now(), r.View.Keyring.Lineage(k.ID)
	state, works := keyState(k, now)
	data := keyPage{Problems: statusview.Problems(r, diag.Key, k.ID), Rotation: keyRotation(r, k),
		Activity: keyActivity(r, chain), AuditURL: "/audit?from=all&key=" + url.QueryEscape(k.Name),
		Facts: keyFacts(r, k)}
	data.Tree, data.Earlier = lineageTree(r, k, chain)
	data.Actions, data.Needs = keyActions(r, k, works)
	heading, lead := "The key "+k.Name+" is "+state.Text, "It was for "+scopeText(k)+"."
	if state.State == ui.OK {
		heading = "The key " + k.Name + " " + state.Text
	}
	if works {
		lead = "It admits " + scopeText(k) + ", until " + ui.Time(worksUntil(k), now) + "."
	} else if state.State == ui.Warn {
		lead = "It is for " + scopeText(k) + ". It cannot currently be used."
	}
	return &web.Page{Section: "Keys", Title: "Key " + k.Name, Heading: heading, Lead: lead, Live: true,
		Data: data, Command: "iapmesh trace key " + k.ID}, nil
}

func keyFacts(r *web.Request, k *keyring.Key) []ui.Cell {
	now := r.Now()
	facts := []ui.Cell{{Label: "Issued", Text: ui.Time(k.CreatedAt, now),
		Small: "by " + r.Humanize(k.CreatedBy)},
		{Label: "Used", Text: usesText(k)}}
	if rule := k.Token; rule != nil {
		facts = append(facts,
			ui.Cell{Label: "Requires a token from", Text: ui.Printable(rule.Issuer), Small: rule.TrustText()},
			ui.Cell{Label: "Required claims", Text: ui.Printable(rule.ClaimsText())},
			ui.Cell{Label: "Required audience", Text: rule.Audience, Code: true})
	}

	if k.Scheduled() {
		facts = append(facts, ui.Cell{Label: "Rotated", Text: "every " + ui.Duration(k.RotateEvery),
			Small: "by " + r.NodeName(k.Rotator)})
	}
	if !k.RevokedAt.IsZero() {
		facts = append(facts, ui.Cell{Label: "Revoked", Text: ui.Time(k.RevokedAt, now),
			Small: "by " + r.Humanize(k.RevokedBy)})
	}
	if k.Reason != "" {
		facts = append(facts, ui.Cell{Label: "Reason", Text: ui.Printable(k.Reason)})
	}
	return append(facts, ui.Cell{Label: "Id", Text: k.ID, Code: true})
}

// lineageTree lists the keys of a rotation chain with their nodes. Session counts are only available if there
// is a leader.
func lineageTree(
	r *web.Request, asked *keyring.Key, chain []keyring.Branch,
) (tree []branch, notShown string) {
	sessions := map[string]*iapmeshv1.SessionCount{}
	resp, _ := web.Call(r, iapmeshv1.NewLineageServiceClient, iapmeshv1.LineageServiceClient.GetLineage,
		&iapmeshv1.GetLineageRequest{Key: asked.ID, Summary: true})
	for _, k := range resp.GetLineage().GetKeys() {
		for _, n := range k.Nodes {
			sessions[n.Node.Id] = n.Sessions
		}
	}

	for i, b := range chain {
		nodes := slices.Concat(b.Nodes, b.Rebound)
		// Skip old keys without nodes, because daily rotation leaves hundreds of them.
		if len(nodes) == 0 && b.Key != asked && i < len(chain)-1 {
			continue
		}

		next := branch{Name: ui.Cell{Text: b.Key.Name + ", issued " + ui.OnTime(b.Key.CreatedAt, r.Now())}}
		next.State, _ = keyState(b.Key, r.Now())
		if b.Key != asked {
			next.Name.Link = "/keys/" + b.Key.ID
		}

		nodes, next.Pages = web.Paginate(r, "skip-"+b.Key.ID, nodes)
		for _, n := range nodes {
			l := leaf{Name: ui.Cell{Text: n.Name, Link: "/nodes/" + n.ID}, Region: n.Region, State: nodeState(r, n)}
			if s := sessions[n.ID]; s.GetAtMost() > 0 {
				l.Small = ui.Capitalize(sessionsText(s)) + " in use started on this node"
			}
			next.Nodes = append(next.Nodes, l)
		}
		tree = append(tree, next)
	}

	if others := len(chain) - len(tree); others > 0 {
		notShown = "No node joined with " + ui.Count(others, "other key") + " in this rotation."
	}
	return tree, notShown
}

// keyRotation shows which nodes have switched to a key's successor, or returns nil if there is no rotation.
func keyRotation(r *web.Request, k *keyring.Key) *ui.Progress {
	next := r.View.Keyring.Keys[k.Successor]
	if !k.RotateRequested && (next == nil || k.State != keyring.KeyRetiring && k.State != keyring.KeyRetired) {
		return nil
	}

	f := &ui.Progress{ID: "rotation"}
	for _, n := range r.View.Keyring.NodesByRegion() {
		switch {
		case !n.Trusted():
		case n.BoundKey == k.ID:
			f.Add(n, ui.NodeWaiting, "Waiting")
		case next != nil && n.BoundKey == next.ID:
			f.Add(n, ui.NodeDone, "Bound to the new key")
		}
	}

	switch {
	case next == nil:
		f.Heading = r.NodeName(k.Rotator) + " is generating the new key and storing its secret"
	case f.All == 0:
		f.Heading = "The key has a successor"
	default:
		f.Heading = fmt.Sprintf("The key has a successor: %d of %s %s bound to it", f.Done, ui.Count(f.All, "node"),
			ui.Plural(f.Done, "is", "are"))
	}
	return f
}
