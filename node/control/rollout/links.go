package rollout

import (
	"slices"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/cluster/health"
	"github.com/iapmesh/iapmesh/internal/diag/warn"
	"github.com/iapmesh/iapmesh/keyring"
	"github.com/iapmesh/iapmesh/node/checks/links"
	"github.com/iapmesh/iapmesh/node/state"
	iapmeshv1 "github.com/iapmesh/iapmesh/proto/iapmesh/v1"
)

// surveyLinks merges the dials in the nodes' reports.
func (t *Tracker) surveyLinks(v *state.View) *links.Survey {
	now := t.Now()
	_, leading := t.Leading()

	reporter := func(n *keyring.Node) links.Reporter {
		report, reported := t.Reports.Get(n.ID)
		out := links.Reporter{Live: t.Reports.Live(n.ID), Since: report.Since, Last: report.At, Dials: report.dials}
		if !reported {
			out.Last = slices.MaxFunc([]time.Time{leading, n.StateSince}, time.Time.Compare)
		}
		if report.clock != nil {
			out.ClockAhead = report.clock.Ahead(now)
		}

		// A quick restart leaves no gap in the reports. A node that reports soon after an election has no gap
		// either, so that a new leader knows of a cut link at once.
		started := report.GetStartedAt().AsTime().Add(-out.ClockAhead)
		if started.After(out.Since) || report.GetStartedAt() != nil && out.Since.Sub(leading) < keyring.LiveWithin {
			out.Since = started
		}
		return out
	}
	return links.NewSurvey(links.Input{View: v, Now: now, Leader: t.NodeID, Reporter: reporter})
}

// addLinks adds the links and their warnings to a status that has all its other warnings.
func addLinks(out *iapmeshv1.Status, survey *links.Survey, region string) {
	out.Links = survey.Status(region)
	for _, w := range survey.Warnings(out.Warnings) {
		out.Warnings = append(out.Warnings, warn.Complete(w))
	}
	health.Sort(out.Warnings)
}

// linkMetrics describes the metrics of the links between regions.
type linkMetrics struct{ up, roundTrip, measured *prometheus.Desc }

func newLinkMetrics() linkMetrics {
	return linkMetrics{
		up: prometheus.NewDesc("iapmesh_link_up",
			"1 if the nodes of one region can connect to another region, and 0 if the link is cut or partly broken. "+
				"Exported by the leader.", []string{"from", "to"}, nil),
		roundTrip: prometheus.NewDesc("iapmesh_link_round_trip_seconds",
			"Round-trip time of the latest connection from one region to another.", []string{"from", "to"}, nil),
		measured: prometheus.NewDesc("iapmesh_link_measured_timestamp_seconds",
			"Time of the latest measurement of the link from one region to another.", []string{"from", "to"}, nil),
	}
}

func (m linkMetrics) collect(ch chan<- prometheus.Metric, all *iapmeshv1.Links) {
	for _, l := range all.GetLinks() {
		gauge := func(desc *prometheus.Desc, value float64) {
			ch <- prometheus.MustNewConstMetric(desc, prometheus.GaugeValue, value, l.From, l.To)
		}

		gauge(m.measured, float64(l.MeasuredAt.GetSeconds()))
		switch {
		case l.State == iapmeshv1.LinkState_LINK_STATE_WORKING:
			gauge(m.up, 1)
		case health.IsBroken(l):
			gauge(m.up, 0)
		}
		if l.RoundTrip != nil {
			gauge(m.roundTrip, l.RoundTrip.AsDuration().Seconds())
		}
	}
}
