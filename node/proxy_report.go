package node

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/node/proxy"
	"github.com/iapmesh/iapmesh/node/proxy/upstream"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// recentWindow is how long after its last use a session is still counted in the node's report.
const recentWindow = 5 * time.Minute

// describe adds the proxy's sessions, upstreams and identity providers to the node's report.
func (p *proxyRole) describe(r *iapmeshv1.NodeReport) {
	view := p.views.Load()
	stats := p.live.Stats(p.verifier.Recent(recentWindow))
	r.Sessions, r.OpenStreams = uint64(stats.Sessions), uint64(stats.Streams)
	r.RequestsPerSecond, r.DialOut = p.server.RPS(), p.describeDialOut()
	r.Minted = p.minted.get(p, view)
	if sessions, left, draining := p.server.Draining(); draining {
		r.Draining = &iapmeshv1.Draining{OpenSessions: uint64(sessions),
			Deadline: timestamppb.New(p.env.Now().Add(left).Round(time.Second))}
	}

	r.AnsweringUpstreams = p.answering.get(view, p.answeringUpstreams)
	if view != nil {
		r.FailingProviders = capList(p.signIn.Failing(view))
	}
	describeUpstreams(r, p.failing.get(view, p.server.FailingUpstreams))
}

// answeringUpstreams returns the encoded set of the upstreams that respond.
func (p *proxyRole) answeringUpstreams() []byte {
	answering := health.Upstreams{}
	for route, url := range p.server.AnsweringUpstreams {
		if len(answering) < health.MaxUpstreams {
			answering.Add(route, url)
		}
	}
	return answering.Bytes()
}

// mintedEvery is how long a mintedReport is cached. Counting 10,000 sessions takes milliseconds, and every
// new view triggers a report.
const mintedEvery = 5 * time.Second

// maxMinters is the maximum number of session-minting nodes listed in a report.
const maxMinters = 100

// mintedReport counts recent sessions by the node that minted them. Only the reporting goroutine uses it.
type mintedReport struct {
	at   time.Time
	last []*iapmeshv1.MintedSessions
}

func (m *mintedReport) get(p *proxyRole, view *state.View) []*iapmeshv1.MintedSessions {
	if view == nil || time.Since(m.at) < mintedEvery {
		return m.last
	}
	m.at, m.last = time.Now(), nil
	for node, n := range p.live.Minted(view, p.verifier.Sessions(recentWindow)) {
		m.last = append(m.last, &iapmeshv1.MintedSessions{Node: node, Sessions: uint64(n)})
	}
	slices.SortFunc(m.last, func(a, b *iapmeshv1.MintedSessions) int {
		return cmp.Or(cmp.Compare(b.Sessions, a.Sessions), cmp.Compare(a.Node, b.Node))
	})
	m.last = m.last[:min(len(m.last), maxMinters)]
	return m.last
}

// describeUpstreams adds as many failing upstreams to a report as fit, plus a warning about the rest. Every
// upstream is listed once before any upstream is listed again for a second route.
func describeUpstreams(r *iapmeshv1.NodeReport, failing []proxy.FailingUpstream) {
	var first, nodes, repeated []proxy.FailingUpstream
	seen := map[string]bool{}
	for _, f := range failing {
		switch {
		case strings.HasPrefix(f.Upstream, upstream.NodeURL):
			nodes = append(nodes, f)
		case seen[f.Upstream]:
			repeated = append(repeated, f)
		default:
			first = append(first, f)
		}
		seen[f.Upstream] = true
	}

	failing = slices.Concat(first, nodes, repeated)
	for _, f := range capList(failing) {
		r.FailingUpstreams = append(r.FailingUpstreams, &iapmeshv1.FailingUpstream{Code: health.UpstreamCode(f.Err),
			Route: f.Route, Upstream: f.Upstream, Error: f.Err.Error(), Since: timestamppb.New(f.Since)})
	}

	rest := failing[len(r.FailingUpstreams):]
	if len(rest) == 0 {
		return
	}

	var routes []string
	for _, f := range rest {
		routes = append(routes, f.Route)
	}
	slices.Sort(routes)
	routes = slices.Compact(routes)

	r.Warnings = health.ForReport(slices.Insert(r.Warnings, 0, &iapmeshv1.Warning{
		Kind: iapmeshv1.WarningKind_WARNING_KIND_UPSTREAM, Subject: routes[0], Objects: diag.Route.Refs(routes...),
		Text: fmt.Sprintf("upstreams of %s are not responding either, such as %s: %v", health.Routes(routes),
			rest[0].Upstream, rest[0].Err),
	}))
}

// describeDialOut returns the state of the reverse connections, or nil without dial_out.
func (p *proxyRole) describeDialOut() *iapmeshv1.DialOutReport {
	if p.site == nil {
		return nil
	}

	out := &iapmeshv1.DialOutReport{Entrance: p.config.entranceAddress()}
	for _, s := range p.site.Links() {
		link := &iapmeshv1.DialOutLink{NodeId: s.Node, Since: timestamppb.New(s.Since), Relayed: s.Relayed}
		if n := p.views.Load().Keyring.Nodes[s.Node]; n != nil {
			link.NodeName = n.Name
		}

		out.Wanted++
		if s.Err == nil {
			out.Connected++
		} else {
			link.Error = health.Clip(s.Err.Error())
		}
		if len(out.Links) < health.MaxLinks {
			out.Links = append(out.Links, link)
		}
	}
	return out
}

// anonymousShareWarnings warns when anonymous requests have used up their share of the spool.
func (p *proxyRole) anonymousShareWarnings() []*iapmeshv1.Warning {
	err := p.auditLog.spool.AdmitsAnonymous()
	if err == nil {
		return nil
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_AUDIT, Subject: p.id.NodeID,
		Text: "public routes that require an audit record refuse users who are not signed in: " + err.Error()}}
}

func (p *proxyRole) outboxWarnings() []*iapmeshv1.Warning {
	if !p.outbox.Full() {
		return nil
	}
	return []*iapmeshv1.Warning{{Kind: iapmeshv1.WarningKind_WARNING_KIND_OUTBOX, Subject: p.id.NodeID,
		Text: "the outbox is full: new sign-ins are refused until the leader has accepted the pending ones"}}
}
