package rollout

import (
	"context"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/internal/diag/warn"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// scrapeWait is how long a metrics scrape waits for the storage engine.
const scrapeWait = 3 * time.Second

// warningMetric is a Prometheus collector that exports the current warnings, and the links between regions.
type warningMetric struct {
	tracker *Tracker
	desc    *prometheus.Desc
	links   linkMetrics
}

func newWarningMetric(t *Tracker) warningMetric {
	return warningMetric{t, prometheus.NewDesc("iapmesh_warnings",
		"Warnings shown by iapmesh status, exported by the leader. A series exists only while its "+
			"warning is active.",
		[]string{"kind", "subject", "severity"}, nil), newLinkMetrics()}
}

func (m warningMetric) Describe(ch chan<- *prometheus.Desc) {
	for _, desc := range []*prometheus.Desc{m.desc, m.links.up, m.links.roundTrip, m.links.measured} {
		ch <- desc
	}
}

func (m warningMetric) Collect(ch chan<- prometheus.Metric) {
	ctx, cancel := context.WithTimeout(context.Background(), scrapeWait)
	defer cancel()
	c, status, err := m.tracker.unmergedStatus(ctx, &iapmeshv1.GetStatusRequest{Summary: true})
	if err != nil { // this node is not the leader
		return
	}

	m.links.collect(ch, status.Links)

	counts := map[[3]string]float64{}
	for _, w := range c.mergeWarnings(status.Warnings, &iapmeshv1.GetStatusRequest{OmitGone: true}) {
		severity := "warning"
		if warn.AdviceFor(w.Kind).Urgent {
			severity = "critical"
		}
		subject := w.Subject
		if n := c.view.Keyring.Node(subject); n != nil {
			subject = n.Name
		}
		counts[[3]string{warn.DefaultCode(w.Kind), subject, severity}] += float64(max(w.Count, 1))
	}

	for labels, count := range counts {
		ch <- prometheus.MustNewConstMetric(m.desc, prometheus.GaugeValue, count, labels[:]...)
	}
}
