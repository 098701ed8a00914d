package assertion

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type metrics struct {
	hits, misses prometheus.Counter
}

func newMetrics(r prometheus.Registerer) *metrics {
	auto := promauto.With(r)
	return &metrics{
		hits: auto.NewCounter(prometheus.CounterOpts{
			Name: "iapmesh_assertion_cache_hits_total", Help: "Requests that used an assertion that this node had " +
				"signed before.",
		}),
		misses: auto.NewCounter(prometheus.CounterOpts{
			Name: "iapmesh_assertion_cache_misses_total", Help: "Assertions that this node signed.",
		}),
	}
}
