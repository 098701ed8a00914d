package rollout

import (
	"cmp"
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/health"
)

// scrapeWait is how long a scrape waits for the engine.
const scrapeWait = 3 * time.Second

// warningMetric is the list of warnings, for alerts.
type warningMetric struct {
	tracker *Tracker
	desc    *prometheus.Desc
}

func newWarningMetric(t *Tracker) warningMetric {
	return warningMetric{t, prometheus.NewDesc("iapmesh_warnings",
		"The warnings of iapmesh status, on the leader. There is no series without a warning.",
		[]string{"kind", "subject", "severity"}, nil)}
}

func (m warningMetric) Describe(ch chan<- *prometheus.Desc) { ch <- m.desc }

func (m warningMetric) Collect(ch chan<- prometheus.Metric) {
	ctx, cancel := context.WithTimeout(context.Background(), scrapeWait)
	defer cancel()
	status, err := m.tracker.Status(ctx)
	if err != nil { // this node does not lead
		return
	}
	names := map[string]string{}
	for _, n := range status.Nodes {
		names[n.Node.Id] = n.Node.Name
	}
	counts := map[[3]string]float64{}
	for _, w := range status.Warnings {
		severity := "warning"
		if health.AdviceFor(w.Kind).Urgent {
			severity = "critical"
		}
		counts[[3]string{health.KindName(w.Kind), cmp.Or(names[w.Subject], w.Subject), severity}]++
	}
	for labels, count := range counts {
		ch <- prometheus.MustNewConstMetric(m.desc, prometheus.GaugeValue, count, labels[:]...)
	}
}
