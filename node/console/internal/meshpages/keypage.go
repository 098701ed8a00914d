package meshpages

import (
	"cmp"
	"net/url"
	"slices"

	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/keyring/keyname"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

type keyPage struct {
	Problems  []ui.Problem
	Cascade   string // what the key's revocation has done to its nodes
	Rotations rotations
	Nodes     *keyNodes // nil for a service's key
	Activity  []ui.Cell
	AuditURL  string
	Facts     []ui.Cell
	Actions   []ui.Action
	Needs     ui.Cell // explains a missing button; Small is the equivalent CLI command
}

func showKey(r *web.Request) (*web.Page, error) {
	covered, err := keyname.Covered(r.View.Keyring.Keys, r.PathValue("key"), r.Now())
	if err != nil {
		return nil, err
	}
	k := covered[0]

	now, chain := r.Now(), r.View.Keyring.Lineage(k.ID)
	state, works := keyState(k, now)
	data := keyPage{Problems: statusview.Problems(r, diag.Key, k.ID), Cascade: cascadeText(r, k),
		Rotations: rotationsOf(r, k, chain), Activity: keyActivity(r, chain),
		AuditURL: "/audit?from=all&key=" + url.QueryEscape(k.Name), Facts: keyFacts(r, k)}
	data.Actions, data.Needs = keyActions(r, k, works)
	if k.Service == "" {
		data.Nodes = nodesOfKey(r, k, chain)
	}

	lead := "It was for " + scopeText(k) + "."
	if works {
		lead = "It admits " + scopeText(k) + ", until " + ui.Time(worksUntil(k), now) + "."
	} else if state.State == ui.Warn || k.State == keyring.KeyPending {
		lead = "It is for " + scopeText(k) + ". It cannot currently be used."
	}
	return &web.Page{Section: "Keys", Title: "Key " + k.Name, Heading: k.Name, State: state,
		Lead: lead, Progress: keyProgress(r, k, chain), Live: true, Data: data,
		Command: "iapmesh trace key " + k.ID}, nil
}

func keyFacts(r *web.Request, k *keyring.Key) []ui.Cell {
	now := r.Now()
	facts := []ui.Cell{{Label: "ID", Text: k.ID, Code: true},
		{Label: "Issued", Text: ui.Time(k.CreatedAt, now), Small: "by " + r.Humanize(k.CreatedBy)},
		{Label: "Used", Text: usesText(k)}}
	if rule := k.Token; rule != nil {
		facts = append(facts,
			ui.Cell{Label: "Requires a token from", Text: escape.Lines(rule.Issuer), Small: rule.TrustText()},
			ui.Cell{Label: "Required claims", Text: escape.Lines(rule.ClaimsText())},
			ui.Cell{Label: "Required audience", Text: rule.Audience, Code: true})
	}

	if !k.RevokedAt.IsZero() {
		revoked := ui.Cell{Label: "Revoked", Text: ui.Time(k.RevokedAt, now)}
		if k.RevokedBy != "" { // a restore does not know who revoked a key
			revoked.Small = "by " + r.Humanize(k.RevokedBy)
		}
		facts = append(facts, revoked)
	}
	if k.Reason != "" {
		facts = append(facts, ui.Cell{Label: "Reason", Text: escape.Lines(k.Reason)})
	}
	return facts
}

// rotations is the history and the schedule of a key's rotation.
type rotations struct {
	Schedule string
	Keys     *ui.Table // has no rows if the key was never rotated
	More     ui.Cell   // links to the keys that Keys omits
}

// recentRotations is how many keys the history shows at first. Daily rotation leaves hundreds.
const recentRotations = 5

// rotationsOf lists the keys of a rotation chain, newest first.
func rotationsOf(r *web.Request, asked *keyring.Key, chain []keyring.Branch) rotations {
	now, newest := r.Now(), chain[len(chain)-1].Key
	out := rotations{Schedule: scheduleText(r, newest), Keys: &ui.Table{
		Columns: []string{"Key", "State", "Issued", "Valid until", "#Uses"}}}

	keys := pendingSuccessors(r, newest)
	for _, b := range slices.Backward(chain) {
		keys = append(keys, b.Key)
	}
	if len(keys) == 1 {
		out.Schedule = "This key has never been rotated. " + out.Schedule
		return out
	}

	if r.URL.Query().Has("rotations") {
		keys, out.Keys.Pages = web.Paginate(r, "skip-keys", keys)
	} else if len(keys) > recentRotations {
		out.More = ui.Cell{Text: "Show all " + ui.Count(len(keys), "key"), Link: r.URLWith("rotations", "all")}
		keys = keys[:recentRotations]
		if !slices.Contains(keys, asked) {
			keys = append(keys, asked)
		}
	}

	if asked.Service != "" { // a service's calls are not counted
		out.Keys.Columns = out.Keys.Columns[:4]
	}
	for _, k := range keys {
		id := ui.Cell{Text: k.ID, Code: true, Link: "/keys/" + k.ID}
		if k == asked {
			id.Link, id.Small = "", "this key"
		}
		state, _ := keyState(k, now)
		cells := []ui.Cell{id, state, {Text: ui.Time(k.CreatedAt, now), Small: "by " + r.Humanize(k.CreatedBy)},
			{Text: ui.Time(worksUntil(k), now)}, {Text: ui.Number(k.Uses)}}
		out.Keys.Add(cells[:len(out.Keys.Columns)]...)
	}
	return out
}

// pendingSuccessors returns the keys that were created to replace k, but have not taken over yet.
func pendingSuccessors(r *web.Request, k *keyring.Key) (pending []*keyring.Key) {
	for _, next := range r.View.Keyring.Keys {
		if next.Predecessor == k.ID && next.ID != k.Successor && next.State == keyring.KeyPending {
			pending = append(pending, next)
		}
	}
	slices.SortFunc(pending, func(a, b *keyring.Key) int { return cmp.Compare(a.ID, b.ID) })
	return pending
}

// scheduleText describes the schedule of the newest key in a chain.
func scheduleText(r *web.Request, k *keyring.Key) string {
	if !k.Scheduled() || k.State == keyring.KeyRevoked {
		return "No rotation is scheduled."
	}

	text := r.NodeName(k.Rotator) + " rotates the key every " + ui.Duration(k.RotateEvery) + ". "
	if _, err := keyring.RequestKeyRotation(*k); err != nil {
		state, _ := keyState(k, r.Now())
		return text + "Rotation is paused while the key is " + state.Text + "."
	}
	if keyring.RotationDue(*k, r.Now()) {
		return text + "A rotation is due now."
	}
	return text + "The next rotation is due " + ui.OnTime(keyring.NextRotation(*k), r.Now()) + "."
}

// keyNodes lists the nodes that joined with a key of a rotation chain, or were rebound to such a key.
type keyNodes struct {
	Regions    []regionTile
	AllRegions string // the URL that clears the region filter; empty if there is no filter
	Table      *ui.Table
}

// regionTile summarizes a key's nodes in one region, and links to them.
type regionTile struct {
	Name, State ui.Cell
	Gone        string // counts the nodes that have left or were revoked
}

func nodesOfKey(r *web.Request, asked *keyring.Key, chain []keyring.Branch) *keyNodes {
	var all []*keyring.Node
	inChain := map[string]bool{}
	for _, b := range chain {
		inChain[b.Key.ID] = true
		all = append(append(all, b.Nodes...), b.Rebound...)
	}
	slices.SortFunc(all, keyring.CompareNodes)

	out := &keyNodes{Regions: regionTiles(r, all), Table: &ui.Table{Empty: "No node has joined with this key.",
		Columns: []string{"Node", "Region", "State", "Joined with", "#Live sessions issued"}}}
	if region := r.URL.Query().Get("region"); region != "" {
		all = slices.DeleteFunc(all, func(n *keyring.Node) bool { return n.Region != region })
		out.AllRegions, out.Table.Empty = r.URLWith("region", "", "skip", ""), "No nodes in this region."
	}

	// List unhealthy nodes first, and nodes that are gone last.
	rank := map[string]int{}
	for _, n := range all {
		if !web.IsGone(n) {
			rank[n.ID] = urgency(nodeState(r, n)) + 2
		}
	}
	slices.SortStableFunc(all, func(a, b *keyring.Node) int { return rank[b.ID] - rank[a.ID] })

	sessions, known := sessionsByNode(r, asked)
	all, out.Table.Pages = web.Paginate(r, "skip", all)
	for _, n := range all {
		issued := ui.Cell{Text: "unknown"}
		if known && inChain[n.ProvisioningKey] { // the lineage does not count sessions of rebound nodes
			issued.Text = sessionRange(sessions[n.ID])
		}
		out.Table.Add(ui.Cell{Text: n.Name, Link: "/nodes/" + n.ID}, ui.Cell{Text: n.Region}, nodeState(r, n),
			joinedWith(r, n, asked), issued).Gone = web.IsGone(n)
	}
	return out
}

// regionTiles summarizes nodes that are sorted by region.
func regionTiles(r *web.Request, nodes []*keyring.Node) (tiles []regionTile) {
	for len(nodes) > 0 {
		region := nodes[0].Region
		var present, responding, joining, gone int
		for ; len(nodes) > 0 && nodes[0].Region == region; nodes = nodes[1:] {
			switch n := nodes[0]; {
			case web.IsGone(n):
				gone++
				continue
			case n.State == keyring.NodeEnrolled:
				joining++
			case web.IsResponding(n, r.NodeStatus(n)):
				responding++
			}
			present++
		}

		tile := regionTile{Name: ui.Cell{Text: region, Link: r.URLWith("region", region, "skip", ""),
			Current: region == r.URL.Query().Get("region")},
			State: ui.Cell{State: ui.OK, Text: ui.Number(responding) + " of " + ui.Number(present) + " responding"}}
		switch {
		case present == 0:
			tile.State = ui.Cell{State: ui.Off, Text: "no nodes remain"}
		case r.NoLeader:
			tile.State = ui.Cell{State: ui.Off, Text: ui.Count(present, "node") + ", status unknown"}
		case responding+joining < present:
			tile.State.State = ui.Warn
		}
		if gone > 0 {
			tile.Gone = ui.Number(gone) + " removed or revoked"
		}
		tiles = append(tiles, tile)
	}
	return tiles
}

// joinedWith identifies the key that a node joined with, relative to the key whose page is shown.
func joinedWith(r *web.Request, n *keyring.Node, asked *keyring.Key) ui.Cell {
	k := r.View.Keyring.Keys[n.ProvisioningKey]
	switch {
	case k == asked:
		return ui.Cell{Text: "this key"}
	case k != nil && k.Name == asked.Name:
		return ui.Cell{Text: k.ID, Code: true, Link: "/keys/" + k.ID}
	}
	return keyCell(k)
}

// sessionsByNode counts the live sessions that each node under a key has issued. Only the leader knows them.
func sessionsByNode(r *web.Request, k *keyring.Key) (counts map[string]*iapmeshv1.SessionCount, known bool) {
	resp, err := web.Call(r, iapmeshv1.NewLineageServiceClient, iapmeshv1.LineageServiceClient.GetLineage,
		&iapmeshv1.GetLineageRequest{Key: k.ID, Summary: true})

	counts = map[string]*iapmeshv1.SessionCount{}
	for _, key := range resp.GetLineage().GetKeys() {
		for _, n := range key.Nodes {
			counts[n.Node.Id] = n.Sessions
		}
	}
	return counts, err == nil
}

// sessionRange formats a session count. It can be a range, because several nodes may report one session.
func sessionRange(s *iapmeshv1.SessionCount) string {
	if s.GetAtLeast() != s.GetAtMost() {
		return ui.Number(s.AtLeast) + " to " + ui.Number(s.AtMost)
	}
	return ui.Number(s.GetAtMost())
}
