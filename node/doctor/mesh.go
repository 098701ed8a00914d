package doctor

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/iapmesh/iapmesh/cluster/fleet/fanout"
	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/internal/fault"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

const (
	meshLimit = 11 * time.Second // timeout for a run; with the preceding pause, a call takes up to 13s
	nodeWait  = 3 * time.Second  // timeout for CheckNode, including connecting
	maxAnswer = 16 << 20         // bytes

	// clockNotice is the clock offset above which doctor reports a finding. Nodes reject users once the offset
	// reaches keyring.Skew.
	clockNotice = 10 * time.Second
)

// Mesh serves DoctorService on a control node. Its fields are required unless noted otherwise.
type Mesh struct {
	iapmeshv1.UnimplementedDoctorServiceServer

	NodeID string
	Views  views
	Dial   func(*keyring.Node) (*grpc.ClientConn, error) // connects to a node's NodeCheckService
	Now    func() time.Time
	Caller func(context.Context) string // returns the administrator's name; optional
	// Review returns the findings that apply would report for the stored configuration. If nil, the
	// configuration is not reviewed.
	Review func(context.Context, *state.View) (findings, unchecked []*iapmeshv1.Finding)
	// SignIns and History show whether users have signed in since an identity provider was last changed. If
	// either is nil, the checks that need a real sign-in always ask for one.
	SignIns signIns
	History history

	limiter limiter
	closed  closedPorts
}

// Diagnose implements DoctorService.
func (m *Mesh) Diagnose(
	ctx context.Context, _ *iapmeshv1.DiagnoseRequest,
) (*iapmeshv1.DiagnoseResponse, error) {
	if m.Views.Load() == nil {
		return nil, fault.New(fault.Unavailable, "this node has no view of the mesh yet")
	}
	checks, err := m.limiter.do(ctx, meshLimit, func(ctx context.Context) []*iapmeshv1.Check {
		r := m.newRound()
		checks := r.run(ctx)
		m.closed.learn(r.ring(), checks, m.Now())
		return checks
	})
	return &iapmeshv1.DiagnoseResponse{Checks: checks}, err
}

// group identifies the proxies that serve the same routes in one region. One of them runs the network checks.
type group struct{ region, selector string }

// round holds the state of one doctor run.
type round struct {
	*Mesh
	view    *state.View
	out     results
	ids     map[string]string // IDs of trusted nodes, by name
	primary map[group]*primary
	untried map[string]bool // IDs of the silent proxies that are skipped

	mu         sync.Mutex
	taken      map[group]bool      // guarded by mu
	answered   map[string]bool     // by node ID; guarded by mu
	consoles   map[string]bool     // whether a node has a console, by ID, if known; guarded by mu
	lists      map[string][]string // interned lists of objects; guarded by mu
	unanswered []failure           // failed calls to proxies; guarded by mu
}

func (m *Mesh) newRound() *round {
	r := &round{Mesh: m, view: m.Views.Load(), taken: map[group]bool{},
		answered: map[string]bool{}, consoles: map[string]bool{}, lists: map[string][]string{},
		ids: map[string]string{}}
	for _, n := range r.view.Keyring.TrustedNodes() {
		r.ids[n.Name] = n.ID
	}
	return r
}

func (r *round) run(ctx context.Context) []*iapmeshv1.Check {
	r.untried = tooManySilent(r.view)
	r.choosePrimary(ctx)
	groups := map[group]bool{}
	var nodes []*keyring.Node
	for _, n := range r.view.Keyring.NodesByRegion() {
		if n.HasRole(keyring.RoleProxy) && (n.Trusted() || n.State == keyring.NodeQuarantined) {
			groups[group{n.Region, n.RouteSelector}] = true
		}
		if n.Trusted() && !r.untried[n.ID] {
			nodes = append(nodes, n)
		}
	}
	r.out.Go(func() { r.out.add(r.review(ctx)...) })
	fanout.Each(nodes, func(n *keyring.Node) { r.check(ctx, n) })

	checks := combinePorts(r.view, r.out.all(), r.answered)
	checks = slices.Concat(checks, r.unansweredChecks(), r.untriedChecks(), r.checkConsole(),
		checkState(r.view, r.untried, r.Now()))
	for g := range groups {
		if !r.taken[g] {
			checks = append(checks, g.notChecked("none of its proxies could run the checks")...)
		}
	}

	r.citeSignIns(ctx, checks)
	for _, c := range checks {
		relabel(r.view, c)
	}
	return merge(checks)
}

// relabel replaces a check's wire name, which nodes of all releases report, with the name that users see.
func relabel(v *state.View, c *iapmeshv1.Check) {
	switch c.Code {
	case diag.CheckUserPort, diag.CheckLocalUserPort:
		if n := v.Keyring.Nodes[portOwner(c)]; n != nil {
			c.Object = listenerOf(n)
		}
	case diag.CheckHostReachable:
		hosts := diag.Host.Names(c.Objects)
		names := health.Some(hosts)
		if c.Incomplete && len(hosts) > 0 {
			names = hosts[0] + " and other hosts"
		}
		c.Object = health.Clip("connection to " + names)
	}
}

func (g group) notChecked(why string) (out []*iapmeshv1.Check) {
	object := "region " + g.region
	if g.selector != "" {
		object += " (routes " + g.selector + ")"
	}
	region := health.About(diag.CheckSkipped, object, diag.Region.Ref(g.region))
	for _, area := range []health.Area{health.AreaDNS, health.AreaProviders, health.AreaUpstreams,
		health.AreaAggregators} {
		out = append(out, area.NotChecked(region, why, "start a proxy there, and try again"))
	}
	return out
}

// take claims the network checks of a group, and reports whether the caller was the first to do so.
func (r *round) take(g group) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	first := !r.taken[g]
	r.taken[g] = true
	return first
}

// check runs a node's local checks. The slower network checks continue in the background, so that they do not
// delay the remaining nodes.
func (r *round) check(ctx context.Context, n *keyring.Node) {
	resp, err := r.checkNode(ctx, n)
	if err != nil {
		r.noAnswer(n, err)
		r.endTurn(n)
		return
	}
	r.out.Go(func() { r.checkNetwork(ctx, n, resp) })
}

// checkNetwork runs the network checks on a node, if that node represents its group.
func (r *round) checkNetwork(ctx context.Context, n *keyring.Node, resp *iapmeshv1.CheckNodeResponse) {
	defer r.endTurn(n)
	g := group{n.Region, n.RouteSelector}
	if !bytes.Equal(resp.ManifestDigest, r.view.Config.Digest[:]) {
		r.out.add(health.AreaNodes.NotChecked(aboutNode(diag.CheckNodeReady, n), "its configuration differs "+
			"from the control node's, so its results may be stale", "try again. If this persists, check its log"))
	}
	// This control node always runs the checks, because it looks up the console's hosts and, as the leader,
	// renews sessions at the identity providers.
	first := resp.ServesUsers && r.takeInTurn(n)
	if !first && n.ID != r.NodeID {
		return
	}

	tried, err := fanout.Call(ctx, r.Dial, n, func(c *grpc.ClientConn) (*iapmeshv1.CheckNetworkResponse, error) {
		client := iapmeshv1.NewNodeCheckServiceClient(c)
		return client.CheckNetwork(ctx, r.networkRequest(ctx), grpc.MaxCallRecvMsgSize(maxAnswer))
	})
	switch {
	case err == nil:
		r.addFrom(n, tried.Checks)
	case first:
		r.out.add(g.notChecked(n.Name + " did not finish the checks: " + plain(err))...)
	default:
		for _, area := range []health.Area{health.AreaDNS, health.AreaProviders} {
			r.out.add(area.NotChecked(aboutNode(diag.CheckSkipped, n), "it did not finish the checks: "+plain(err),
				"try again"))
		}
	}
}

func (r *round) checkNode(ctx context.Context, n *keyring.Node) (*iapmeshv1.CheckNodeResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, nodeWait)
	defer cancel()

	asked := r.Now()
	resp, err := fanout.Call(ctx, r.Dial, n, func(c *grpc.ClientConn) (*iapmeshv1.CheckNodeResponse, error) {
		client := iapmeshv1.NewNodeCheckServiceClient(c)
		return client.CheckNode(ctx, &iapmeshv1.CheckNodeRequest{}, grpc.MaxCallRecvMsgSize(maxAnswer))
	})
	if err != nil {
		return nil, err
	}

	r.addFrom(n, resp.Checks)
	r.mu.Lock()
	r.answered[n.ID] = true
	r.consoles[n.ID] = resp.GetServesConsole()
	r.mu.Unlock()

	if self := r.view.Keyring.Nodes[r.NodeID]; self != nil && n != self {
		// The node read its clock during the call.
		object, theirs := aboutNode(diag.CheckClock, n), resp.Clock.AsTime()
		if offset := max(asked.Sub(theirs), theirs.Sub(r.Now())); offset > clockNotice {
			r.out.add(health.AreaClocks.Finding(object, fmt.Sprintf("its clock differs from the clock on %s by %s. "+
				"At %s or more, a node rejects user requests", self.Name, offset.Round(time.Second), keyring.Skew),
				"fix NTP on the machine whose clock is wrong"))
		} else {
			r.out.add(health.AreaClocks.OK(object, "its clock is in sync with %s", self.Name))
		}
	}
	return resp, nil
}

// plain returns the message of a call's error without gRPC's wrapping.
func plain(err error) string { return fanout.Explain(err).Cause }

// addFrom adds a node's checks and attributes them to that node, regardless of what the node claims.
func (r *round) addFrom(n *keyring.Node, checks []*iapmeshv1.Check) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, c := range checks {
		c.Area, c.Object, c.Code = health.Clip(c.Area), health.Clip(c.Object), health.Clip(c.Code)
		c.Cause, c.Remedy = health.Clip(c.Cause), health.Clip(c.Remedy)
		c.Nodes = []string{n.Region + "/" + n.Name}

		// Intern the list, because thousands of proxies may each report the same thousands of hosts.
		key := strings.Join(c.Objects, "\n")
		if r.lists[key] == nil {
			r.lists[key] = c.Objects
		}
		c.Objects = r.lists[key]
	}
	r.out.add(checks...)
}

// merge sorts the checks and combines those with identical text.
func merge(checks []*iapmeshv1.Check) (out []*iapmeshv1.Check) {
	order := func(a, b *iapmeshv1.Check) int {
		return cmp.Or(cmp.Compare(a.Area, b.Area), cmp.Compare(a.Object, b.Object), cmp.Compare(a.Result, b.Result),
			cmp.Compare(a.Cause, b.Cause), cmp.Compare(a.Remedy, b.Remedy))
	}
	slices.SortFunc(checks, order)
	for _, c := range checks {
		if last := len(out) - 1; last >= 0 && order(out[last], c) == 0 {
			mergeInto(out[last], c)
		} else {
			out = append(out, c)
		}
	}
	for _, c := range out {
		slices.Sort(c.Nodes)
		c.Nodes = slices.Compact(c.Nodes)
	}
	return out
}

// mergeInto adds the nodes and objects of c to merged. Checks with the same text can still have different
// objects, hidden behind "and 2 more".
func mergeInto(merged, c *iapmeshv1.Check) {
	merged.Nodes = append(merged.Nodes, c.Nodes...)
	merged.Incomplete = merged.Incomplete || c.Incomplete
	if !slices.Equal(merged.Objects, c.Objects) {
		merged.Objects = slices.Compact(slices.Sorted(slices.Values(slices.Concat(merged.Objects, c.Objects))))
	}
}
