package console

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"net/url"
	"slices"
	"sort"
	"strings"

	"github.com/iapmesh/iapmesh/internal/health"
	"github.com/iapmesh/iapmesh/internal/release/compat"
	"github.com/iapmesh/iapmesh/keyring"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// maxWell is how many nodes a region may have before those that are well are only counted.
const maxWell = 4

type overview struct {
	Problems []problem
	Regions  []*region
	Many     bool // the regions are summed up
	Refusals *refusals
	Ranking  *routeRanking
}

type region struct {
	Name    string
	State   cell
	Figures []cell // Label says what Text counts
	Nodes   []regionNode
	Others  string // that are well
	More    cell   // leads to the nodes that a large mesh does not show here

	nodes, proxies, serving int
	rate                    float64
}

type regionNode struct {
	Name, Link, Tag string
	State           cell
}

func (v *visit) overview() (*screen, error) { return v.overviewWith(v.refusals()), nil }

func (v *visit) overviewWith(refused *refusals) *screen {
	status := v.status()
	data := overview{Problems: v.problems(), Regions: v.regions(), Refusals: refused, Ranking: v.routeRanking()}
	data.Many = len(status.Regions) > 0 || len(status.Nodes) > health.ManyNodes && v.noLeader
	serving, all := 0, 0
	for _, r := range data.Regions {
		v.sumUp(r, data.Refusals)
		if data.Many {
			r.shorten()
		}
		all, serving = all+min(r.proxies, 1), serving+min(r.serving, 1)
	}
	if data.Many {
		slices.SortStableFunc(data.Regions, func(a, b *region) int { return urgency(b.State) - urgency(a.State) })
	}
	heading := overviewHeading(len(data.Problems), serving, all)
	if v.noLeader {
		heading = "Mesh status is unknown"
	}
	return &screen{Section: "Overview", Title: "Overview", Heading: heading, Command: "iapmesh status --watch",
		Live: true, Wall: true, Data: data}
}

// regions returns those of the status by name, each with the nodes that it lists.
func (v *visit) regions() []*region {
	byName := map[string]*region{}
	for _, s := range v.status().Nodes {
		n := v.view.Keyring.Nodes[s.Node.Id]
		if n == nil || gone(n) {
			continue
		}
		if byName[n.Region] == nil {
			byName[n.Region] = &region{Name: n.Region}
		}
		byName[n.Region].add(n, s, v.nodeState(n))
	}
	for _, s := range v.status().Regions { // it also counts the nodes that are not listed
		r := cmp.Or(byName[s.Name], &region{Name: s.Name})
		r.nodes, r.proxies, r.serving, r.rate = int(s.Nodes), int(s.Proxies), int(s.Serving), s.RequestsPerSecond
		byName[s.Name] = r
	}
	return slices.SortedFunc(maps.Values(byName), func(a, b *region) int { return cmp.Compare(a.Name, b.Name) })
}

// shorten keeps the few nodes that matter most, and links to all.
func (r *region) shorten() {
	slices.SortStableFunc(r.Nodes, func(a, b regionNode) int { return urgency(b.State) - urgency(a.State) })
	r.Nodes, r.Others = r.Nodes[:min(len(r.Nodes), maxWell)], ""
	r.More = cell{Text: "Show " + count(r.nodes, "node"), Link: nodesLink(r.Name)}
}

func overviewHeading(problems, serving, all int) string {
	served := fmt.Sprintf("%d of %s %s serving users.", serving, count(all, "region"),
		agree(serving, "is", "are"))
	switch {
	case all == 0:
		served = "No proxy has joined yet."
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
	return count(problems, "problem") + ". " + served
}

func (r *region) add(n *keyring.Node, s *iapmeshv1.NodeStatus, state cell) {
	line := regionNode{Name: n.Name, Link: "/nodes/" + n.ID, State: state}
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
		if answers(n, s) {
			r.serving++
			r.rate += s.Report.GetRequestsPerSecond()
		}
	}
}

func (v *visit) sumUp(r *region, refused *refusals) {
	switch {
	case r.proxies == 0:
		r.State = cell{State: off, Text: "has no proxy"}
	case r.serving == r.proxies:
		r.State = cell{State: good, Text: "serving"}
	case v.noLeader:
		r.State = cell{State: off, Text: "unknown"}
	case r.serving == 0:
		r.State = cell{State: bad, Text: "no proxy responding"}
	default:
		r.State = cell{State: warning, Text: fmt.Sprintf("%d of %d proxies serving", r.serving, r.proxies)}
	}
	if !v.noLeader && r.proxies > 0 {
		rate := uint64(max(0, math.Round(r.rate)))
		r.Figures = []cell{{Label: agree(rate, "request", "requests") + " per second", Text: number(rate)}}
		if refused.byRegion != nil {
			r.Figures = append(r.Figures,
				cell{Label: "refused last hour", Text: number(refused.byRegion[r.Name])})
		}
	}
	if all := len(r.Nodes); all > maxWell {
		r.Nodes = slices.DeleteFunc(r.Nodes, func(n regionNode) bool {
			return n.State.State == good && n.Tag == ""
		})
		if well := all - len(r.Nodes); well > 0 {
			r.Others = count(well, "other node") + agree(well, " is", " are") + " healthy"
		}
	}
}

// problems lists what needs somebody: the warnings of the leader, or that there is no leader.
func (v *visit) problems() []problem {
	status := v.status()
	if v.noLeader && !v.cutOff() {
		return []problem{{Title: "No leader is responding", Do: "wait a few seconds.",
			Meaning: "The control nodes may be electing a new leader. Users are not affected."}}
	}
	if v.noLeader {
		return []problem{{Urgent: true, Title: "This region is cut off, or most control nodes are down",
			Meaning: "Signed-in users keep their access for as long as the route's max_staleness allows.",
			Do: "check the network, and restart the control nodes that are down. The console in another region may " +
				"have more information. If quorum is permanently lost:", Command: "iapmesh recover --help"}}
	}
	var out []problem
	lost := map[string]int{} // proxies, by region
	for _, w := range status.Warnings {
		if n := v.view.Keyring.Nodes[w.Subject]; n != nil && isOutage(w) && n.HasRole(keyring.RoleProxy) {
			lost[n.Region]++
		}
	}
	for _, w := range status.Warnings {
		// The problem of a region's only proxy says that nobody serves the region.
		if w.Kind != iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN || lost[w.Subject] != 1 {
			out = append(out, v.problemOf(w))
		}
	}
	sort.SliceStable(out, func(i, j int) bool { return out[i].Urgent && !out[j].Urgent })
	return out
}

func (v *visit) problemOf(w *iapmeshv1.Warning) problem {
	if n := v.view.Keyring.Nodes[w.Subject]; n != nil && isOutage(w) {
		if p := v.nodeProblems(n); len(p) > 0 { // it says what the mesh is without this node
			return p[0]
		}
	}
	a := health.AdviceFor(w.Kind)
	name, link := printable(w.Subject), cell{}
	if slices.Contains(aboutProviders, w.Kind) {
		link = cell{Text: "Show the identity providers", Link: "/access/providers"}
	} else if r := v.emergencyOf(w); r != nil {
		link = cell{Text: "Show the request and its activity", Link: accessRequestLink(r.Id)}
		a.Meaning += " Their reason: “" + printable(r.Reason) + "”"
	} else if n := v.view.Keyring.Nodes[w.Subject]; n != nil {
		name, link = n.Name, cell{Text: "Show " + n.Name, Link: "/nodes/" + n.ID}
	} else if k := v.view.Keyring.Keys[w.Subject]; k != nil {
		name, link = k.Name, cell{Text: "Show the key " + k.Name, Link: "/keys/" + k.ID}
	} else if isAboutRoute(w) && v.view.Config.Route(w.Subject) != nil {
		link = cell{Text: "Show the route " + name, Link: "/access/route/" + url.PathEscape(name)}
	}
	title := strings.Replace(a.Title, "%s", name, 1)
	if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_ROUTE && strings.Contains(w.Text, "routes "+w.Subject) {
		title = "Several routes cannot be served"
	}
	if w.Count > 0 {
		title = number(w.Count) + strings.TrimPrefix(w.Subject, "many") + " have the same problem"
		link = cell{Text: "Show the nodes", Link: "/nodes"}
	}
	if w.Count > 0 && isOutage(w) {
		a.Meaning, a.Do = v.withoutManyProxies(), "restart the nodes. Remove any whose machines are "+
			"permanently gone."
		if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED {
			a.Do = "inspect their machines, then release or revoke the nodes."
		}
	}
	return problem{Title: title, Urgent: a.Urgent,
		Meaning: sentence(v.forPeople(w.Text)) + " " + a.Meaning, Do: a.Do, Link: link,
		Command: compat.VerbFirst(w.Command)}
}

// withoutManyProxies says what it means that many proxies do not work.
func (v *visit) withoutManyProxies() string {
	var down []string
	for _, r := range v.regions() {
		if r.proxies > 0 && r.serving == 0 {
			down = append(down, r.Name)
		}
	}
	if len(down) == 0 {
		return "Other proxies still serve their regions."
	}
	return "No proxy serves " + health.Some(down) + ". Users there may be unable to connect."
}

func isAboutRoute(w *iapmeshv1.Warning) bool {
	return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM ||
		w.Kind == iapmeshv1.WarningKind_WARNING_KIND_ROUTE
}

// isOutage reports whether a warning says that a node does not work.
func isOutage(w *iapmeshv1.Warning) bool {
	return w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN ||
		w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED ||
		w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_QUARANTINED
}

// aboutOtherNames are about a region, a provider, a group or an administrator, who may have the name of a
// route.
var aboutOtherNames = []iapmeshv1.WarningKind{ // never written
	iapmeshv1.WarningKind_WARNING_KIND_REGION_DOWN, iapmeshv1.WarningKind_WARNING_KIND_GOSSIP,
	iapmeshv1.WarningKind_WARNING_KIND_SIGN_IN, iapmeshv1.WarningKind_WARNING_KIND_NO_GROUPS,
	iapmeshv1.WarningKind_WARNING_KIND_OWNER_PROFILE, iapmeshv1.WarningKind_WARNING_KIND_IDENTITY_PROVIDER,
	iapmeshv1.WarningKind_WARNING_KIND_SELF_APPROVAL,
}

// problemsOf lists the warnings about one node, key or route, for its own page. The page of a node has its
// outage in the heading.
func (v *visit) problemsOf(subject string) []problem {
	var out []problem
	for _, w := range v.status().Warnings {
		if w.Subject == subject && !isOutage(w) && !slices.Contains(aboutOtherNames, w.Kind) {
			p := v.problemOf(w)
			p.Link = cell{}
			out = append(out, p)
		}
	}
	return out
}
