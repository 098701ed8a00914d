package control_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	"github.com/iapmesh/iapmesh/cluster/store"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/control"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
	"github.com/iapmesh/iapmesh/testkit/must"
)

// silence advances the clock while all nodes except the dead ones report.
func (w *largeMesh) silence(dead ...*joiner) {
	w.clock.advance(2 * keyring.LiveWithin)
	w.allNodesReport(dead...)
}

// addFormer writes the records of proxies that left long ago.
func (w *largeMesh) addFormer(count int) {
	puts := make([]store.Entry, count)
	for i := range puts {
		n := *w.node(w.proxies[0])
		n.ID, n.Name, n.State = fmt.Sprintf("n-%016d", i), fmt.Sprint("former-", i), keyring.NodeLeft
		puts[i] = state.PutFormer(&n)
	}
	for batch := range slices.Chunk(puts, store.MaxOps) {
		w.write(batch...)
	}
}

func (w *largeMesh) statusFor(req *iapmeshv1.GetStatusRequest) *iapmeshv1.Status {
	w.t.Helper()
	s, err := w.StatusFor(w.t.Context(), req)
	must.Do(w.t, err)
	return s
}

// subjectsOf lists the warnings of a kind, each formatted as "subject count".
func subjectsOf(s *iapmeshv1.Status, kind string) (out []string) {
	for _, w := range s.Warnings {
		if w.Kind.String() == "WARNING_KIND_"+strings.ToUpper(kind) {
			out = append(out, fmt.Sprint(w.Subject, " ", w.Count))
		}
	}
	return out
}

func TestStatusSummaryOmitsHealthyProxies(t *testing.T) {
	t.Parallel()
	w := newLargeMesh(t, 60, 20)
	w.addFormer(7)
	w.silence(w.proxies[0], w.proxies[1], w.proxies[21], w.proxies[41]) // one of region-0, and all of region-1
	w.Reports.Set(w.proxies[2].id(), &iapmeshv1.NodeReport{Revision: state.RevisionProto(w.view().Revision),
		Sessions: 5, FailingUpstreams: []*iapmeshv1.FailingUpstream{{Route: "app"}}})

	complete := w.statusFor(nil)
	if len(complete.Nodes) != 68 || complete.Regions != nil || complete.NodesGone != 0 {
		t.Errorf("the complete status has %d nodes and the regions %v, want 68 nodes and no region summary",
			len(complete.Nodes), complete.Regions)
	}
	if s := w.statusFor(&iapmeshv1.GetStatusRequest{OmitGone: true}); len(s.Nodes) != 61 || s.NodesGone != 7 {
		t.Errorf("with OmitGone, %d nodes are listed and %d are gone, want 61 and 7", len(s.Nodes), s.NodesGone)
	}

	for region, want := range map[string]string{
		"":         "founder px-0 px-1 px-21 px-41 px-2",
		"region-3": "founder px-0 px-1 px-21 px-41 px-2 px-23 px-3 px-43",
	} {
		s := w.statusFor(&iapmeshv1.GetStatusRequest{Summary: true, Region: region})
		var names []string
		for _, n := range s.Nodes {
			names = append(names, n.Node.Name)
		}
		if got := strings.Join(names, " "); got != want || s.NodesGone != 7 || len(s.Regions) != 21 {
			t.Errorf("summary for region %q lists %s, want %s; %d nodes gone and %d regions, want 7 and 21",
				region, got, want, s.NodesGone, len(s.Regions))
		}
		first := &iapmeshv1.RegionStatus{Name: "region-0", Nodes: 3, Active: 3, Up: 2, Proxies: 3, Serving: 2}
		if !proto.Equal(s.Regions[1], first) {
			t.Errorf("status of region-0 = %v, want %v", s.Regions[1], first)
		}
		if !slices.EqualFunc(s.Warnings, complete.Warnings, func(a, b *iapmeshv1.Warning) bool { return proto.Equal(a, b) }) {
			t.Errorf("the warnings are %v, want %v", s.Warnings, complete.Warnings)
		}
	}

	if got := subjectsOf(complete, "region_down"); !slices.Equal(got, []string{"region-1 0"}) {
		t.Errorf("region_down warnings = %q, want only region-1", got)
	}
}

// newMeshWithMetrics returns a large mesh and the registry that holds its leader's metrics.
func newMeshWithMetrics(t testing.TB, proxies, regions int) (*largeMesh, *prometheus.Registry) {
	registry := prometheus.NewRegistry()
	return newLargeMesh(t, proxies, regions, func(c *control.Config) { c.Registerer = registry }), registry
}

func TestNodeDownWarningsAreMergedWhenManyNodesAreDown(t *testing.T) {
	t.Parallel()
	w, registry := newMeshWithMetrics(t, 60, 12)
	w.silence(append(w.proxies, w.firstNode)...)

	complete, summary := w.statusFor(nil), w.statusFor(&iapmeshv1.GetStatusRequest{Summary: true})
	for _, s := range []*iapmeshv1.Status{complete, summary} {
		if got := subjectsOf(s, "node_down"); !slices.Equal(got, []string{"many nodes 60"}) {
			t.Errorf("node_down warnings = %q, want one merged warning for 60 nodes", got)
		}
	}
	if all, merged := subjectsOf(complete, "region_down"), subjectsOf(summary, "region_down"); len(all) != 12 ||
		!slices.Equal(merged, []string{"many regions 12"}) {
		t.Errorf("region_down warnings = %q, and %q in the summary; want 12, and one merged warning", all, merged)
	}

	series := warningSeries(t, registry)
	if !slices.Equal(series["node_down"], []float64{60}) || len(series["region_down"]) != 12 {
		t.Errorf("iapmesh_warnings series = %v, want one node_down series with value 60 and 12 region_down series", series)
	}
}

// warningSeries returns the values of iapmesh_warnings.
func warningSeries(t *testing.T, registry *prometheus.Registry) map[string][]float64 {
	families, err := registry.Gather()
	must.Do(t, err)
	series := map[string][]float64{} // by kind
	for _, f := range families {
		for _, m := range f.Metric {
			if f.GetName() == "iapmesh_warnings" {
				series[m.Label[0].GetValue()] = append(series[m.Label[0].GetValue()], m.Gauge.GetValue())
			}
		}
	}
	return series
}

func TestSmallMeshMergesNodeWarningsExceptInFullStatus(t *testing.T) {
	t.Parallel()
	w, registry := newMeshWithMetrics(t, 49, 1)
	w.addFormer(3)
	w.silence(w.proxies[:5]...)
	if got := subjectsOf(w.statusFor(&iapmeshv1.GetStatusRequest{Summary: true}), "node_down"); len(got) != 5 {
		t.Errorf("node_down warnings with 5 nodes down = %q, want 5 separate warnings", got)
	}

	w.silence(w.proxies[1:]...)
	for _, req := range []*iapmeshv1.GetStatusRequest{{Summary: true}, {OmitGone: true}} {
		s := w.statusFor(req)
		if got := subjectsOf(s, "node_down"); !slices.Equal(got, []string{"many nodes 48"}) || len(s.Nodes) != 50 ||
			s.Regions != nil {
			t.Errorf("request %v: node_down warnings = %q, %d nodes, regions %v; want one merged warning for 48 nodes, 50 nodes and no regions",
				req, got, len(s.Nodes), s.Regions)
		}
	}
	if got := warningSeries(t, registry)["node_down"]; !slices.Equal(got, []float64{48}) {
		t.Errorf("node_down series = %v, want [48]", got)
	}

	var names []string
	for _, warning := range w.statusFor(nil).Warnings {
		if warning.Kind == iapmeshv1.WarningKind_WARNING_KIND_NODE_DOWN {
			names = append(names, w.view().Keyring.Nodes[warning.Subject].Name)
		}
	}
	if len(names) != 48 || !slices.IsSorted(names) {
		t.Errorf("the complete status has node_down warnings for %v, want 48 nodes sorted by name", names)
	}
}

// BenchmarkStatusOfALargeMesh uses a mesh with 5,000 proxies in 200 regions. 200 of the proxies are down,
// and another 36,500 have left.
func BenchmarkStatusOfALargeMesh(b *testing.B) {
	w, registry := newMeshWithMetrics(b, 5000, 200)
	w.addFormer(36500)
	w.silence(w.proxies[:200]...)
	for _, req := range []*iapmeshv1.GetStatusRequest{{Summary: true}, {OmitGone: true}, {}} {
		b.Run(fmt.Sprintf("summary=%t,omit_gone=%t", req.Summary, req.OmitGone), func(b *testing.B) {
			var encoded []byte
			loopWithCPUTime(b, func() { encoded, _ = proto.Marshal(w.statusFor(req)) })
			b.ReportMetric(float64(len(encoded)), "bytes")
		})
	}
	b.Run("scrape", func(b *testing.B) { loopWithCPUTime(b, func() { must.Do(b, errOf2(registry.Gather())) }) })
}
