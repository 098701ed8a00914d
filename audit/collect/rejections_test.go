package collect_test

import (
	"context"
	"testing"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/audit/collect"
	"github.com/iapmesh/iapmesh/testkit/must"
	"github.com/iapmesh/iapmesh/testkit/waittest"
)

func TestExportCountsRecordsDroppedFromAnAcceptedBatch(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	agg := serve(t, dir)
	n := start(t, "n1", t.TempDir(), func() *server { return agg })
	n.append(t, decisions(0, 9)...) // the run's start record makes 10
	waittest.Eventually(t, "all records are acknowledged", func() bool { return n.Depth() == 0 })
	n.stop()
	agg.stop()

	registry := prometheus.NewRegistry()
	export(t, openWith(t, dir, registry), func(ctx context.Context, _ []collect.Entry) error {
		collect.ReportRejections(ctx, 3)
		return nil
	})

	waittest.Eventually(t, "the metrics show 7 accepted and 3 refused records", func() bool {
		got := map[string]float64{}
		for _, family := range must.Get(registry.Gather()) {
			got[family.GetName()] = family.Metric[0].GetCounter().GetValue()
		}
		return got["iapmesh_audit_export_records_total"] == 7 && got["iapmesh_audit_export_refused_total"] == 3
	})
}
