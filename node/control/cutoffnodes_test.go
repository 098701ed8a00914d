package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// gossipReport returns the report of a node that has been running for an hour and cannot see the given
// peers in gossip.
func (w *fixture) gossipReport(n *keyring.Node, missed ...*keyring.Node) *iapmeshv1.NodeReport {
	began := state.Stamp(w.Now().Add(-time.Hour))
	r := &iapmeshv1.NodeReport{StartedAt: began, Addresses: state.AddressesProto(n.Addresses),
		Features: n.Features}
	for _, peer := range missed {
		r.Warnings = append(r.Warnings,
			&iapmeshv1.Warning{Kind: iapmeshv1.WarningKind_WARNING_KIND_GOSSIP, Subject: peer.ID, Since: began})
	}
	return r
}

func TestGossipDistinguishesPartitionedNodeFromDownNode(t *testing.T) {
	t.Parallel()
	w := start(t)
	w.clock.advance(time.Minute)
	var nodes []*keyring.Node
	for i, name := range []string{"silent", "a", "b", "older"} {
		n := *w.node(w.joined(w.boot, name, "us-east"))
		n.Addresses = keyring.Addresses{Mesh: name + ":7443", Gossip: name + ":7946"}
		n.CertExpiresAt = n.CertExpiresAt.Add(-time.Duration(i) * time.Minute)
		w.write(state.PutNode(&n))
		nodes = append(nodes, &n)
	}
	silent, a, b, older := nodes[0], nodes[1], nodes[2], nodes[3]

	justStarted := w.gossipReport(a)
	justStarted.StartedAt = state.Stamp(w.Now().Add(time.Hour))
	full := func(last *keyring.Node) *iapmeshv1.NodeReport {
		missed := slices.Repeat([]*keyring.Node{{ID: "n-unknown"}}, health.MaxGossipGaps-1)
		return w.gossipReport(a, append(missed, last)...)
	}

	const cutOff, down = "is running, but cut off: ", "is down: "
	for _, tc := range []struct {
		name     string
		silence  time.Duration
		ofA, ofB *iapmeshv1.NodeReport // reports of the peers a and b; nil if that peer is silent too
		want     string
	}{
		{"its peers see it", 21 * time.Second, w.gossipReport(a), w.gossipReport(b), cutOff},
		{"its peers have lost it", time.Minute, w.gossipReport(a, silent), w.gossipReport(b, silent), down},
		{"one peer is isolated", time.Minute, w.gossipReport(a), w.gossipReport(b, silent, a), cutOff},
		{"gossip needs more time", 16 * time.Second, w.gossipReport(a), nil, "; gossip has not confirmed"},
		{"no peer reports", time.Minute, nil, nil, down},
		{"the peer has just started", time.Minute, justStarted, nil, down},
		{"a full list might omit it", time.Minute, full(&keyring.Node{ID: "n-unknown"}), nil, down},
		{"a full list would have it", time.Minute, full(older), nil, cutOff},
	} {
		w.Reports.Set(silent.ID, w.gossipReport(silent))
		w.clock.advance(tc.silence)
		for n, report := range map[*keyring.Node]*iapmeshv1.NodeReport{a: tc.ofA, b: tc.ofB} {
			if report != nil {
				w.Reports.Set(n.ID, report)
			}
		}

		status, err := w.Status(t.Context())
		must.Do(t, err)
		i := slices.IndexFunc(status.Warnings, func(w *iapmeshv1.Warning) bool { return w.Subject == silent.ID })
		if i < 0 {
			t.Fatalf("%s: no warning about the silent node in %v", tc.name, status.Warnings)
		}
		if got := status.Warnings[i]; !strings.Contains(got.Text, tc.want) || got.CutOff != (tc.want == cutOff) ||
			got.Kind != iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN || got.Code != "node_down" {
			t.Errorf("%s: warning = %v, want a node_down warning containing %q", tc.name, got, tc.want)
		}
	}
}

// settledGossipWarnings lets the given nodes report for half a minute, as if they were the whole mesh, and
// returns all gossip warnings from that time. A node is silent whenever report returns nil for it.
func (w *fixture) settledGossipWarnings(
	nodes []*keyring.Node, report func(n *keyring.Node, second int) *iapmeshv1.NodeReport,
) (all []*iapmeshv1.Warning) {
	v, byID := *w.view(), map[string]*keyring.Node{}
	for _, n := range nodes {
		byID[n.ID] = n
	}
	v.Keyring = keyring.NewSnapshot(v.Revision, keyring.Contents{Nodes: byID})

	for second := 0; second <= 30; second += 5 {
		w.clock.advance(5 * time.Second)
		for _, n := range nodes {
			if r := report(n, second); r != nil {
				w.Reports.Set(n.ID, r)
			}
		}
		for _, warning := range w.Warnings(w.t.Context(), &v) {
			if warning.Kind == iapmeshv1.WarningKind_WARNING_KIND_GOSSIP {
				all = append(all, warning)
			}
		}
	}
	return all
}

func TestGossipWarningNamesIsolatedNodes(t *testing.T) {
	t.Parallel()
	w := start(t)
	for name, tc := range map[string]struct {
		size     int
		isolated []int
		want     string
	}{
		"one of three":  {3, []int{1}, "gossip does not reach p01: check that its gossip address p01:7946 is"},
		"one of twenty": {20, []int{17}, "gossip does not reach p17: "},
		"two of four":   {4, []int{0, 3}, "gossip does not reach p00, p03: "},
		"two of twenty": {20, []int{2, 19}, "gossip does not reach p02, p19: "},
		"one of two":    {2, []int{1}, "gossip fails between p00, p01."},
	} {
		var nodes, isolated []*keyring.Node
		for i := range tc.size {
			short := fmt.Sprintf("p%02d", i)
			nodes = append(nodes, &keyring.Node{ID: name + short, Name: short, Region: "eu", State: keyring.NodeActive,
				Addresses: keyring.Addresses{Gossip: short + ":7946"}})
			if slices.Contains(tc.isolated, i) {
				isolated = append(isolated, nodes[i])
			}
		}

		got := w.settledGossipWarnings(nodes, func(n *keyring.Node, _ int) *iapmeshv1.NodeReport {
			if slices.Contains(isolated, n) {
				return w.gossipReport(n, nodes[:min(len(nodes), health.MaxGossipGaps)]...)
			}
			return w.gossipReport(n, isolated...)
		})
		if len(got) == 0 || !strings.Contains(got[len(got)-1].Text, tc.want) {
			t.Errorf("%s: gossip warnings = %v, want the last to contain %q", name, got, tc.want)
		}
	}
}

func TestLeaderWarnsWhenTwoNodesAdvertiseSameAddress(t *testing.T) {
	t.Parallel()
	w := start(t)
	control := []keyring.Role{keyring.RoleControl}
	const mesh, gossip = "nodes a, b advertise the same mesh address ", "nodes a, b advertise the same gossip address "
	for name, tc := range map[string]struct {
		change   func(a, b *keyring.Node)
		replaced bool // b starts when a stops
		want     string
	}{
		"one region": {want: mesh + "10.0.0.1:7443; " + gossip + "10.0.0.1:7946"},
		"only gossip": {want: gossip + "10.0.0.1:7946",
			change: func(_, b *keyring.Node) { b.Addresses.Mesh = "10.0.0.2:7443" }},
		"a load balancer": {change: func(_, b *keyring.Node) {
			b.Addresses.Mesh, b.Addresses.Gossip = "10.0.0.2:7443", "10.0.0.2:7946"
		}},
		"a replaced node":   {replaced: true},
		"separate networks": {change: func(_, b *keyring.Node) { b.Region = "us" }},
		"private proxies":   {change: func(a, b *keyring.Node) { a.Private, b.Private = true, true }},
		"behind NAT": {change: func(a, b *keyring.Node) {
			a.Addresses, b.Addresses = keyring.Addresses{DialOut: true}, keyring.Addresses{DialOut: true}
		}},
		"a control node's address": {want: mesh + "10.0.0.1:7443",
			change: func(a, b *keyring.Node) { a.Roles, b.Region = control, "us" }},
		"a public address": {want: mesh + "192.0.2.1:7443", change: func(a, b *keyring.Node) {
			b.Region, a.Addresses.Mesh, b.Addresses.Mesh = "us", "192.0.2.1:7443", "192.0.2.1:7443"
		}},
	} {
		node := func(short string) *keyring.Node {
			return &keyring.Node{ID: name + short, Name: short, Region: "eu", State: keyring.NodeActive,
				Roles:     []keyring.Role{keyring.RoleProxy},
				Addresses: keyring.Addresses{Mesh: "10.0.0.1:7443", Gossip: "10.0.0.1:7946", Proxy: "10.0.0.9:443"}}
		}
		a, b := node("a"), node("b")
		if tc.change != nil {
			tc.change(a, b)
		}

		got := w.settledGossipWarnings([]*keyring.Node{a, b}, func(n *keyring.Node, second int) *iapmeshv1.NodeReport {
			if tc.replaced && (n == a) != (second < 25) {
				return nil
			}
			return w.gossipReport(n)
		})
		if (len(got) == 0) != (tc.want == "") ||
			len(got) > 0 && (got[0].Text != tc.want || got[0].Code != diag.WarnDuplicateAddress) {
			t.Errorf("%s: warnings = %v, want %q (empty means none)", name, got, tc.want)
		}
	}
}

func TestCutOffProxyStillCountsAsServingItsRoutes(t *testing.T) {
	t.Parallel()
	const route = iapmeshv1.WarningKind_WARNING_KIND_ROUTE
	w := start(t)
	w.clock.advance(time.Minute)
	var nodes []*keyring.Node
	for _, name := range []string{"proxy", "witness"} {
		n := *w.node(w.joined(w.boot, name, "us-east"))
		n.Addresses = keyring.Addresses{Mesh: name + ":7443", Gossip: name + ":7946"}
		n.Roles = []keyring.Role{keyring.RoleProxy}
		if name == "witness" {
			n.Roles = []keyring.Role{keyring.RoleAggregator}
		}
		w.write(state.PutNode(&n))
		nodes = append(nodes, &n)
	}
	proxy, witness := nodes[0], nodes[1]
	w.applies(strings.NewReplacer(`:1"}]`, `:1", region: us-east}]`, "authenticated", "anyone").Replace(restoredYAML))

	w.Reports.Set(proxy.ID, w.gossipReport(proxy))
	w.clock.advance(time.Minute)
	w.Reports.Set(witness.ID, w.gossipReport(witness))
	w.wantWarning("while gossip sees the proxy", route, "")

	w.Reports.Set(witness.ID, w.gossipReport(witness, proxy))
	w.wantWarning("once gossip has lost the proxy", route, "proxy is down or unreachable")
}
