package collect

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// metrics holds an aggregator's Prometheus metrics.
type metrics struct {
	forks, forged, unexported prometheus.Counter
	copied, refusedCopies     prometheus.Counter
	exported, refused         *prometheus.CounterVec
	archiveFailures           prometheus.Counter
	damaged, repaired         prometheus.Counter
	unconverted, scrubbed     prometheus.Gauge

	registerer prometheus.Registerer
}

func newMetrics(r prometheus.Registerer) *metrics {
	auto := promauto.With(r)
	counter := func(name, help string) prometheus.Counter {
		return auto.NewCounter(prometheus.CounterOpts{Namespace: "iapmesh", Subsystem: "audit_aggregator",
			Name: name, Help: help})
	}

	return &metrics{
		registerer: r,
		exported: auto.NewCounterVec(prometheus.CounterOpts{Name: "iapmesh_audit_export_records_total",
			Help: "Records accepted by an export's receiver."}, []string{"export"}),
		refused: auto.NewCounterVec(prometheus.CounterOpts{Name: "iapmesh_audit_export_refused_total",
			Help: "Records that an export has skipped, because its receiver refused them."}, []string{"export"}),
		copied: counter("copied_records_total", "Records that were copied from other aggregators."),
		refusedCopies: counter("copies_refused_total",
			"Parts of a run that another aggregator has sent, and that could not be verified."),
		archiveFailures: counter("archive_failures_total",
			"Attempts to compress or index records that failed. The records stay as they are."),
		unconverted: auto.NewGauge(prometheus.GaugeOpts{Name: "iapmesh_audit_aggregator_unconverted_bytes",
			Help: "Bytes in closed segments waiting to be compressed and indexed."}),
		scrubbed: auto.NewGauge(prometheus.GaugeOpts{Name: "iapmesh_audit_aggregator_last_scrub_timestamp_seconds",
			Help: "When this aggregator last finished checking its files; 0 before the first pass."}),
		damaged:  counter("damaged_files_total", "Files with records that were found damaged."),
		repaired: counter("repaired_files_total", "Damaged files whose records were all stored again."),
		forks:    counter("forks_total", "Fork alarms: a node presented two different histories of one run."),
		unexported: counter("deleted_unexported_total",
			"Records deleted to enforce the store's size limit before every export had sent them."),
		forged: counter("forged_total",
			"Records that their node was not authorized to write. They are stored as evidence but never trusted."),
	}
}

// export registers the gauge of an export's waiting records, and returns the counters of the records that its
// receiver has accepted and refused.
func (m *metrics) export(export string, waiting func() float64) (sent, refused prometheus.Counter) {
	promauto.With(m.registerer).NewGaugeFunc(prometheus.GaugeOpts{Name: "iapmesh_audit_export_waiting_records",
		Help:        "Stored records that an export's receiver has not accepted yet.",
		ConstLabels: prometheus.Labels{"export": export}}, waiting)
	return m.exported.WithLabelValues(export), m.refused.WithLabelValues(export)
}

// copyLag registers the gauge of how far this aggregator is behind the others.
func (m *metrics) copyLag(seconds func() float64) {
	promauto.With(m.registerer).NewGaugeFunc(prometheus.GaugeOpts{
		Name: "iapmesh_audit_aggregator_copy_lag_seconds",
		Help: "Time since this aggregator was last in sync with the other aggregators."}, seconds)
}
