package outbox

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

func (o *Outbox) registerMetrics() {
	factory := promauto.With(o.cfg.Registerer)
	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "iapmesh_outbox_entries",
		Help: "Sign-ins, sign-outs and other requests that this proxy has not delivered to the leader yet.",
	}, func() float64 {
		o.mu.Lock()
		defer o.mu.Unlock()
		return float64(o.lenLocked())
	})
	factory.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "iapmesh_outbox_fullness_ratio",
		Help: "How full the outbox is. At 1, this proxy refuses new sign-ins.",
	}, o.fullness)
	o.dropped = factory.NewCounterVec(prometheus.CounterOpts{
		Name: "iapmesh_outbox_dropped_total",
		Help: "Requests that the outbox did not keep, by reason: full, expired, invalid, damaged.",
	}, []string{"reason"})
}
