package links

import (
	"cmp"
	"maps"
	"slices"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/text/phrase"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	maxWarnings = 20 // plus one for the remaining links
	maxNamed    = 5  // regions in one warning's text
)

// direction says which links between a region and its peers are broken.
type direction int

const (
	outbound direction = 1 << iota
	inbound
	both = outbound | inbound
)

// fault is a set of broken links that share a region, such as all links to a region whose mesh port is
// closed. Each fault gets one warning.
type fault struct {
	faultKey
	peers []string // the regions at the other ends
	links []*link
}

type faultKey struct {
	region    string
	direction direction
	state     iapmeshv1.LinkState
}

// faults groups the broken links. A pair of regions belongs to whichever has more broken links.
func (s *Survey) faults() (all []*fault) {
	broken := slices.DeleteFunc(s.sorted(), func(l *link) bool { return !l.broken() })
	count := map[string]int{}
	for _, l := range broken {
		count[l.from]++
		count[l.to]++
	}

	byKey, grouped := map[faultKey]*fault{}, map[*link]bool{}
	for _, l := range broken {
		if grouped[l] {
			continue
		}

		key, peer, links := faultKey{l.from, outbound, l.state}, l.to, []*link{l}
		if count[l.to] > count[l.from] {
			key.region, key.direction, peer = l.to, inbound, l.from
		}
		if reverse := s.links[l.reversed()]; reverse != nil && reverse.state == l.state {
			key.direction, links, grouped[reverse] = both, append(links, reverse), true
		}

		if byKey[key] == nil {
			byKey[key] = &fault{faultKey: key}
			all = append(all, byKey[key])
		}
		f := byKey[key]
		f.peers, f.links = append(f.peers, peer), append(f.links, links...)
	}
	return all
}

// Warnings returns the warnings about broken links, and marks the other warnings that those links cause.
func (s *Survey) Warnings(others []*iapmeshv1.Warning) (out []*iapmeshv1.Warning) {
	faults, causes := s.faults(), map[pair]string{}
	for _, f := range faults[:min(len(faults), maxWarnings)] {
		w := f.warning()
		out = append(out, w)
		for _, l := range f.links {
			causes[l.pair] = w.Subject
		}
	}

	if len(faults) > maxWarnings {
		var rest []*link
		for _, f := range faults[maxWarnings:] {
			rest = append(rest, f.links...)
		}
		w := newWarning(rest, phrase.Count(len(rest), "more link")+" between regions are broken too")
		w.Subject, w.Incomplete = health.SubjectManyRegions, true
		out = append(out, w)
	}

	for _, w := range others {
		w.CausedBy = s.causeOf(w, causes)
	}
	for _, w := range out {
		s.addCutOffNodes(w, others)
	}
	return out
}

// addCutOffNodes names the nodes that a link cuts off from the leader in the link's warning, because that
// warning hides the nodes' own warnings.
func (s *Survey) addCutOffNodes(link *iapmeshv1.Warning, others []*iapmeshv1.Warning) {
	var names []string
	risk := "miss changes"
	for _, w := range others {
		n := s.view.Keyring.Nodes[w.Subject]
		if n == nil || !w.CutOff || w.CausedBy != link.Subject {
			continue
		}

		names = append(names, n.Name)
		if n.HasRole(keyring.RoleProxy) {
			risk = "be serving revoked users"
		}
	}

	if len(names) > 0 {
		link.Text += ". Still running, but cut off from the leader, " + health.Some(names) + " may " + risk
	}
}

func (f *fault) warning() *iapmeshv1.Warning {
	own, peers := "region "+f.region, phrase.Noun(len(f.peers), "region")+" "+phrase.Some(f.peers, maxNamed)
	if f.state == partial {
		own, peers = "some nodes in "+own, "some nodes in "+peers
	}

	text := map[direction]string{
		outbound: own + " cannot reach " + peers,
		inbound:  peers + " cannot reach " + own,
		both:     own + " and " + peers + " cannot reach each other",
	}[f.direction]
	if f.direction == both && len(f.peers) > 1 {
		text = own + " can neither reach nor be reached from " + peers
	}

	w := newWarning(f.links, text+" ("+f.links[0].cause()+")")
	w.Subject = f.region + " and other regions"
	if len(f.peers) == 1 { // the subject must not change when the opposite direction fails too
		w.Subject = min(f.region, f.peers[0]) + " and " + max(f.region, f.peers[0])
	}
	return w
}

// newWarning returns a warning about broken links, with the routes that suffer.
func newWarning(links []*link, text string) *iapmeshv1.Warning {
	w := &iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_LINK, Code: diag.WarnLinkCut, Text: text,
		Command: "iapmesh status -o wide"}
	if links[0].state == partial {
		w.Code = diag.WarnLinkPartial
	}

	since, regions, routes := links[0].since(), []string(nil), map[string]bool{}
	for _, l := range links {
		since, regions = earlier(since, l.since()), append(regions, l.from, l.to)
		for _, route := range l.routes {
			routes[route] = true
		}
	}

	w.Since = state.Stamp(since)
	w.Objects = diag.Region.Refs(slices.Compact(slices.Sorted(slices.Values(regions)))...)
	if names := slices.Sorted(maps.Keys(routes)); len(names) > 0 {
		w.Text += ". This affects " + health.Routes(names)
		w.Objects = append(w.Objects, diag.Route.Refs(names...)...)
	}
	return w
}

// causeOf returns the subject of the link warning that explains another warning, or "". causes holds that
// subject for each broken link.
func (s *Survey) causeOf(w *iapmeshv1.Warning, causes map[pair]string) string {
	ifCut := func(p pair) string {
		if !s.isCut(p) {
			return ""
		}
		return causes[p]
	}

	if w.CutOff { // a node or a region that is running, but does not report
		p := pair{w.Subject, s.leaderIn}
		if n := s.view.Keyring.Nodes[w.Subject]; n != nil {
			p.from = n.Region
		}
		return cmp.Or(ifCut(p), ifCut(p.reversed()))
	}

	switch w.Kind {
	case iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED, iapmeshv1.WarningKind_WARNING_KIND_GOSSIP,
		iapmeshv1.WarningKind_WARNING_KIND_AUDIT_COPIES:
	default:
		if w.Code != diag.WarnAuditAggregator {
			return ""
		}
	}

	var regions []string
	for _, id := range append([]string{w.Subject}, diag.Node.Names(w.Objects)...) {
		if n := s.view.Keyring.Nodes[id]; n != nil && !slices.Contains(regions, n.Region) {
			regions = append(regions, n.Region)
		}
	}

	if len(regions) == 0 {
		return ""
	}

	// This warning does not list the nodes that cannot connect.
	if w.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_UNREACHED {
		for _, l := range s.sorted() {
			failsTo := func(f failure) bool { return f.to.ID == w.Subject }
			if l.to == regions[0] && (l.state == cut || slices.ContainsFunc(l.failures, failsTo)) {
				return causes[l.pair]
			}
		}
	}

	subject := ""
	for _, other := range regions[1:] {
		p := pair{other, regions[0]}
		if subject = cmp.Or(ifCut(p), ifCut(p.reversed())); subject == "" {
			return ""
		}
	}
	return subject
}
