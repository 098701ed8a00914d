package meshpages

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"sort"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/console/internal/statusview"
	"github.com/iapmesh/iapmesh/node/console/internal/trafficview"
	"github.com/iapmesh/iapmesh/node/console/internal/ui"
	"github.com/iapmesh/iapmesh/node/console/internal/web"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxRegionNodes is the largest region for which the overview lists every node. In larger regions, healthy
// nodes are only counted.
const maxRegionNodes = 4

type overview struct {
	Problems []ui.Problem
	Regions  []*regionCard
	Many     bool // the mesh is large, so regions are summarized
	Links    *linkView
	Refusals *refusals
	Ranking  *trafficview.Ranking
}

type regionCard struct {
	Name    string
	State   ui.Cell
	Figures []ui.Cell // each Label describes the number in Text
	Nodes   []regionNode
	Others  string  // a count of the healthy nodes that are not listed
	More    ui.Cell // in a large mesh, links to the region's full node list

	nodes, proxies, serving int
	cutOff                  int // proxies that are running, but do not report to the leader
	rate                    float64
}

type regionNode struct {
	Name, Link, Tag string
	State           ui.Cell
	Older           bool // another node runs a newer version
}

func showOverview(r *web.Request) (*web.Page, error) { return overviewWith(r, recentRefusals(r)), nil }

func overviewWith(r *web.Request, refused *refusals) *web.Page {
	status := r.Status()
	data := overview{Problems: meshProblems(r), Regions: regionCards(r), Refusals: refused,
		Ranking: trafficview.TopRoutes(r)}
	data.Many = len(status.Regions) > 0 || len(status.Nodes) > health.ManyNodes && r.NoLeader

	data.Links = viewLinks(r, data.Regions)

	peers := brokenPeers(status.Links)
	serving, cutOff, all := 0, 0, 0
	for _, card := range data.Regions {
		summarizeRegion(r, card, data.Refusals)
		card.noteBrokenLinks(status.Links, peers)
		if data.Many {
			card.shorten()
		}
		all, serving = all+min(card.proxies, 1), serving+min(card.serving, 1)
		if card.serving == 0 && card.cutOff > 0 {
			cutOff++
		}
	}
	if data.Many {
		slices.SortStableFunc(data.Regions,
			func(a, b *regionCard) int { return urgency(b.State) - urgency(a.State) })
	}

	heading := overviewHeading(len(data.Problems), serving, cutOff, all)
	if r.NoLeader {
		heading = "Mesh status is unknown"
	}
	return &web.Page{Section: "Overview", Title: "Overview", Heading: heading, Command: "iapmesh status --watch",
		Live: true, Wide: true, Data: data}
}

// regionCards returns the regions in the status with their listed nodes, sorted by name.
func regionCards(r *web.Request) []*regionCard {
	byName, newest := map[string]*regionCard{}, newestVersion(r)
	for _, s := range r.Status().Nodes {
		n := r.View.Keyring.Nodes[s.Node.Id]
		if n == nil || web.IsGone(n) {
			continue
		}
		if byName[n.Region] == nil {
			byName[n.Region] = &regionCard{Name: n.Region}
		}
		byName[n.Region].add(n, s, nodeState(r, n), isOlder(s.GetReport().GetVersion(), newest))
	}

	for _, s := range r.Status().Regions { // these totals include the nodes that the status does not list
		card := cmp.Or(byName[s.Name], &regionCard{Name: s.Name})
		card.nodes, card.proxies, card.serving, card.rate = int(s.Nodes), int(s.Proxies), int(s.Serving),
			s.RequestsPerSecond
		byName[s.Name] = card
	}
	return slices.SortedFunc(maps.Values(byName),
		func(a, b *regionCard) int { return cmp.Compare(a.Name, b.Name) })
}

// shorten keeps only the least healthy nodes, and adds a link to the full list.
func (r *regionCard) shorten() {
	slices.SortStableFunc(r.Nodes, func(a, b regionNode) int { return urgency(b.State) - urgency(a.State) })
	r.Nodes, r.Others = r.Nodes[:min(len(r.Nodes), maxRegionNodes)], ""
	r.More = ui.Cell{Text: "Show " + ui.Count(r.nodes, "node"), Link: nodesLink(r.Name)}
}

func overviewHeading(problems, serving, cutOff, all int) string {
	served := fmt.Sprintf("%d of %s %s serving users.", serving, ui.Count(all, "region"),
		ui.Plural(serving, "is", "are"))
	switch {
	case all == 0:
		served = "No proxy has joined yet."
	case cutOff > 0: // the leader cannot know whether users still reach these regions
		served = fmt.Sprintf("%d of %s %s cut off from the leader.", cutOff, ui.Count(all, "region"),
			ui.Plural(cutOff, "is", "are"))
		if down := all - serving - cutOff; down > 0 {
			served += fmt.Sprintf(" %d more %s not serving users.", down, ui.Plural(down, "is", "are"))
		}
	case serving == all && all == 1:
		served = "The mesh is serving users."
	case serving == all:
		served = fmt.Sprintf("All %d regions are serving users.", all)
	}
	if problems == 0 && serving == all && all > 0 {
		return served + " No action needed."
	}
	if problems == 0 {
		return served
	}
	return ui.Count(problems, "problem") + ". " + served
}

func (r *regionCard) add(n *keyring.Node, s *iapmeshv1.NodeStatus, state ui.Cell, older bool) {
	line := regionNode{Name: n.Name, Link: "/nodes/" + n.ID, State: state, Older: older}
	switch {
	case s.Leader:
		line.Tag = "leader"
	case n.HasRole(keyring.RoleControl):
		line.Tag = "control"
	case n.Private && n.Addresses.DialOut:
		line.Tag = "private, dials out"
	case n.Private:
		line.Tag = "private"
	case n.Addresses.DialOut:
		line.Tag = "dials out"
	}

	r.Nodes = append(r.Nodes, line)
	r.nodes++
	if n.HasRole(keyring.RoleProxy) {
		r.proxies++
		if web.IsResponding(n, s) {
			r.serving++
			r.rate += s.Report.GetRequestsPerSecond()
		} else if s.CutOff {
			r.cutOff++
		}
	}
}

func summarizeRegion(r *web.Request, card *regionCard, refused *refusals) {
	switch {
	case card.proxies == 0:
		card.State = ui.Cell{State: ui.Off, Text: "has no proxy"}
	case card.serving == card.proxies:
		card.State = ui.Cell{State: ui.OK, Text: "serving"}
	case r.NoLeader:
		card.State = ui.Cell{State: ui.Off, Text: "unknown"}
	case card.serving == 0 && card.cutOff > 0:
		card.State = ui.Cell{State: ui.Bad, Text: "running, but cut off"}
	case card.serving == 0:
		card.State = ui.Cell{State: ui.Bad, Text: "no proxy responding"}
	default:
		card.State = ui.Cell{State: ui.Warn,
			Text: fmt.Sprintf("%d of %d proxies serving", card.serving, card.proxies)}
	}

	if !r.NoLeader && card.proxies > card.cutOff {
		rate := uint64(max(0, math.Round(card.rate)))
		card.Figures = []ui.Cell{{Label: ui.Plural(rate, "request", "requests") + " per second",
			Text: ui.Number(rate)}}
		if refused.byRegion != nil {
			card.Figures = append(card.Figures,
				ui.Cell{Label: "refused last hour", Text: ui.Number(refused.byRegion[card.Name])})
		}
	}

	if all := len(card.Nodes); all > maxRegionNodes {
		card.Nodes = slices.DeleteFunc(card.Nodes, func(n regionNode) bool {
			return n.State.State == ui.OK && n.Tag == "" && !n.Older
		})
		if healthy := all - len(card.Nodes); healthy > 0 {
			card.Others = ui.Count(healthy, "other node") + ui.Plural(healthy, " is", " are") + " healthy"
		}
	}
}

// meshProblems lists the leader's warnings, or reports that there is no leader.
func meshProblems(r *web.Request) []ui.Problem {
	status := r.Status()
	if r.NoLeader && !r.CutOff() {
		return []ui.Problem{{Title: "No leader is responding", Do: "wait a few seconds.",
			Meaning: "The control nodes may be electing a new leader. Users are not affected."}}
	}
	if r.NoLeader {
		return []ui.Problem{{Urgent: true, Title: "This region is cut off, or most control nodes are down",
			Meaning: "Signed-in users keep their access for as long as the route's max_staleness allows, " +
				"which is a day by default.",
			Do: "check the network, and restart the control nodes that are down. The console in another region may " +
				"have more information. If quorum is permanently lost:", Command: "iapmesh recover --help"}}
	}

	var out []ui.Problem
	lost := map[string]int{} // the number of failed proxies in each region
	for _, w := range status.Warnings {
		if n := r.View.Keyring.Nodes[w.Subject]; n != nil && statusview.IsOutage(w) &&
			n.HasRole(keyring.RoleProxy) {
			lost[n.Region]++
		}
	}

	for _, w := range health.RootCauses(status.Warnings) {
		// If a region's only proxy is down, the proxy's problem already reports the region's outage.
		if w.Kind != iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN || lost[w.Subject] != 1 {
			out = append(out, overviewProblem(r, w))
		}
	}
	sort.SliceStable(out, func(i, j int) bool { return out[i].Urgent && !out[j].Urgent })
	return out
}

// overviewProblem describes a warning. For a node outage, it also describes the impact on the mesh.
func overviewProblem(r *web.Request, w *iapmeshv1.Warning) ui.Problem {
	if n := r.View.Keyring.Nodes[w.Subject]; n != nil && statusview.IsOutage(w) {
		if p := nodeProblems(r, n); len(p) > 0 {
			return p[0]
		}
	}

	a := warn.AdviceAbout(w)
	if w.Count > 0 && !w.CutOff && statusview.IsOutage(w) {
		a.Meaning = proxyOutageImpact(r)
		a.Do = "restart the nodes. Remove any whose machines are permanently gone."
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED {
			a.Do = "inspect their machines, then release or revoke the nodes."
		}
	}
	return statusview.Problem(r, w, a)
}

// proxyOutageImpact describes how an outage of many proxies affects the mesh.
func proxyOutageImpact(r *web.Request) string {
	var down []string
	for _, card := range regionCards(r) {
		if card.proxies > 0 && card.serving == 0 {
			down = append(down, card.Name)
		}
	}
	if len(down) == 0 {
		return "Other proxies still serve their regions."
	}
	return "No proxy serves " + health.Some(down) + ". Users there may be unable to connect."
}
