package controller

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/cmd/iapmesh-ingress/internal/translate"
)

type metrics struct {
	lastSync, ingresses, invalid prometheus.Gauge
	applies                      prometheus.Counter
}

func newMetrics(registry prometheus.Registerer) *metrics {
	m := &metrics{
		lastSync: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "iapmesh_ingress_last_sync_timestamp_seconds",
			Help: "When the controller last completed a sync, or 0 if it has not.",
		}),
		ingresses: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "iapmesh_ingress_ingresses",
			Help: "Ingresses of the controller's class.",
		}),
		invalid: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: "iapmesh_ingress_invalid_ingresses",
			Help: "Ingresses that cannot be published, and deleted Ingresses whose routes cannot be closed.",
		}),
		applies: prometheus.NewCounter(prometheus.CounterOpts{
			Name: "iapmesh_ingress_applies_total",
			Help: "Changes that the controller has committed to the mesh.",
		}),
	}

	registry.MustRegister(m.lastSync, m.ingresses, m.invalid, m.applies)
	return m
}

func (m *metrics) observe(results []translate.Result) {
	invalid := 0
	for _, r := range results {
		if r.Problem != nil && (r.Ingress != nil || len(r.OpenRoutes()) > 0) {
			invalid++
		}
	}
	m.invalid.Set(float64(invalid))
}
