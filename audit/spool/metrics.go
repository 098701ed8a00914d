package spool

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	refused, gaps prometheus.Counter
	fsync         prometheus.Histogram
	poisoned      prometheus.Gauge
}

func newMetrics(s *Spool) *metrics {
	auto := promauto.With(s.cfg.Registerer)
	counter := func(name, help string) prometheus.Counter {
		return auto.NewCounter(prometheus.CounterOpts{Namespace: "iapmesh", Subsystem: "audit_spool", Name: name,
			Help: help})
	}

	m := &metrics{
		refused: counter("refused_total", "Records refused because the spool was full, poisoned or closed."),
		gaps:    counter("gaps_total", "Requests served without a record, by routes with on_failure: serve."),
		fsync: auto.NewHistogram(prometheus.HistogramOpts{Namespace: "iapmesh", Subsystem: "audit_spool",
			Name: "fsync_seconds", Help: "Duration of a segment sync.",
			Buckets: prometheus.ExponentialBuckets(50e-6, 2, 16)}),
		poisoned: auto.NewGauge(prometheus.GaugeOpts{Namespace: "iapmesh", Subsystem: "audit_spool",
			Name: "poisoned", Help: "1 if a write or a sync has failed: nothing is recorded until restart."}),
	}

	gaugeFunc := func(name, help string, f func() float64) {
		auto.NewGaugeFunc(prometheus.GaugeOpts{Namespace: "iapmesh", Subsystem: "audit_spool", Name: name,
			Help: help}, f)
	}
	gaugeFunc("depth_records", "Durable records that no aggregator has acknowledged.",
		func() float64 { return float64(s.Depth()) })
	gaugeFunc("ship_lag_seconds",
		"How long records have waited without any acknowledgment from an aggregator; 0 if none are waiting.",
		func() float64 { return s.Lag().Seconds() })
	gaugeFunc("fullness_ratio", "Fraction of the spool's capacity in use. At 1, requests are refused.",
		s.Fullness)
	return m
}
