package meshpages

import (
	"slices"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/text/escape"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const maxListedFaults = 20

// linkView shows the links between regions, as a grid or, if there are many regions, as a list of faults.
type linkView struct {
	Regions []string // the grid's columns
	Rows    []linkRow
	Faults  *ui.Table
	Note    string
}

type linkRow struct {
	From  string
	Cells []ui.Cell
}

// viewLinks returns nil if there is nothing to show: the mesh has one region, or no leader.
func viewLinks(r *web.Request, cards []*regionCard) *linkView {
	all := r.Status().Links
	switch {
	case len(cards) < 2 || all == nil:
		return nil
	case len(cards) > health.ManyRegions:
		return listLinkFaults(r, all)
	}

	view := &linkView{Note: "Each row shows the connections that a region opens, with their round-trip time " +
		"and the age of the measurement."}
	for _, card := range cards {
		view.Regions = append(view.Regions, card.Name)
	}
	slices.Sort(view.Regions)

	for _, from := range view.Regions {
		row := linkRow{From: from}
		for _, to := range view.Regions {
			row.Cells = append(row.Cells, linkCell(all, from, to, r.Now()))
		}
		view.Rows = append(view.Rows, row)
	}
	return view
}

func linkCell(all *iapmeshv1.Links, from, to string, now time.Time) ui.Cell {
	i := slices.IndexFunc(all.Links, func(l *iapmeshv1.Link) bool { return l.From == from && l.To == to })
	switch {
	case from == to:
		return ui.Cell{}
	case i < 0 && (slices.Contains(all.NoData, from) || slices.Contains(all.NoData, to)):
		return ui.Cell{Small: "no data"}
	case i < 0:
		return ui.Cell{Small: "not used"}
	}

	l := all.Links[i]
	age, _, unit := phrase.LargestUnit(max(now.Sub(l.MeasuredAt.AsTime()), 0))
	return ui.Cell{State: linkState(l), Text: health.LinkText(l), Small: ui.Number(age) + " " + unit + " ago"}
}

func linkState(l *iapmeshv1.Link) string {
	switch l.State {
	case iapmeshv1.LinkState_LINK_STATE_WORKING:
		return ui.OK
	case iapmeshv1.LinkState_LINK_STATE_CUT:
		return ui.Bad
	case iapmeshv1.LinkState_LINK_STATE_PARTIAL:
		return ui.Warn
	}
	return ui.Off
}

func listLinkFaults(r *web.Request, all *iapmeshv1.Links) *linkView {
	broken := slices.DeleteFunc(slices.Clone(all.Links),
		func(l *iapmeshv1.Link) bool { return !health.IsBroken(l) })
	view := &linkView{Note: "Only broken links are listed. For round-trip times, run “iapmesh status -o wide”.",
		Faults: &ui.Table{ID: "link-faults", Columns: []string{"From", "To", "State", "Since", "Affected routes"},
			Empty: "No link is known to be broken."}}

	for _, l := range broken[:min(len(broken), maxListedFaults)] {
		view.Faults.Add(ui.Cell{Text: l.From}, ui.Cell{Text: l.To},
			ui.Cell{State: linkState(l), Text: health.LinkText(l), Small: ui.Clip(escape.Lines(l.Cause))},
			ui.Cell{Text: ui.Time(l.Since.AsTime(), r.Now())}, ui.Cell{Text: health.Some(l.Routes)})
	}
	if len(broken) > maxListedFaults {
		view.Note = "More links are broken than are listed. To see them, run “iapmesh status -o wide”."
	}
	if len(all.NoData) > 0 {
		view.Note += " There is no data from " + health.Some(all.NoData) + "."
	}
	return view
}

// brokenPeers returns, for each region, the regions to or from which it has a broken link.
func brokenPeers(all *iapmeshv1.Links) map[string][]string {
	peers := map[string][]string{}
	for _, l := range all.GetLinks() {
		if health.IsBroken(l) && !slices.Contains(peers[l.From], l.To) {
			peers[l.From], peers[l.To] = append(peers[l.From], l.To), append(peers[l.To], l.From)
		}
	}
	return peers
}

// noteBrokenLinks marks a region that cannot reach another region or be reached. A broken link is blamed on
// the end that has lost more peers: that region turns red, and the other keeps its color. If neither end has
// lost more, the fault could be at either, so both turn amber.
func (r *regionCard) noteBrokenLinks(all *iapmeshv1.Links, peers map[string][]string) {
	var unreachable, blocked []string
	blame := ui.Cell{State: r.State.State}
	for _, l := range all.GetLinks() {
		peer := l.To
		switch {
		case !health.IsBroken(l):
			continue
		case l.From == r.Name:
			unreachable = append(unreachable, l.To)
		case l.To == r.Name:
			blocked, peer = append(blocked, l.From), l.From
		default:
			continue
		}

		switch own, other := len(peers[r.Name]), len(peers[peer]); {
		case own > other && linkState(l) == ui.Bad:
			blame.State = ui.Bad
		case own >= other && blame.State != ui.Bad:
			blame.State = ui.Warn
		}
	}

	switch {
	case len(unreachable) > 0 && len(unreachable) >= len(blocked):
		blame.Text = "cannot reach " + health.Some(unreachable)
	case len(blocked) > 0:
		blame.Text = "unreachable from " + health.Some(blocked)
	default:
		return
	}

	switch {
	case urgency(blame) > urgency(r.State):
		r.State = blame
	case r.State.State == ui.OK:
		r.State.Text += ", but " + blame.Text
	}
}
