package rotate

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"

	"github.com/iapmesh/iapmesh/keyring"
)

// newFailures returns the counter of failed rotation attempts. It also registers the gauge of overdue
// rotations.
func newFailures(r prometheus.Registerer, of *Rotator) *prometheus.CounterVec {
	if r != nil {
		r.MustRegister(overdue{of, prometheus.NewDesc("iapmesh_key_rotation_overdue_seconds",
			"How long a key that this node rotates has been overdue; 0 if it is not due.", []string{"key"}, nil)})
	}
	return promauto.With(r).NewCounterVec(prometheus.CounterOpts{
		Name: "iapmesh_key_rotation_failures_total",
		Help: "Failed rotation attempts, by kind of secret store and step (find, prepare, propose, " +
			"store, complete).",
	}, []string{"secret_store", "step"})
}

// overdue is a Prometheus collector that reports how long each job's key has been overdue, according to the
// current view.
type overdue struct {
	*Rotator
	desc *prometheus.Desc
}

// Describe implements prometheus.Collector.
func (o overdue) Describe(ch chan<- *prometheus.Desc) { ch <- o.desc }

// Collect implements prometheus.Collector.
func (o overdue) Collect(ch chan<- prometheus.Metric) {
	keys := o.Keyring()
	if keys == nil {
		return
	}
	for _, j := range o.Jobs {
		seconds := 0.0
		if k, err := current(keys, j.Key); err == nil && k.Rotator == o.Node && keyring.RotationDue(*k, o.Now()) {
			seconds = max(0, o.Now().Sub(keyring.NextRotation(*k)).Seconds())
		}
		ch <- prometheus.MustNewConstMetric(o.desc, prometheus.GaugeValue, seconds, j.Key)
	}
}
