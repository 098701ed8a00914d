package session

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

type verifierMetrics struct {
	hits, misses prometheus.Counter
	refused      *prometheus.CounterVec // by reason
}

func newVerifierMetrics(r prometheus.Registerer) *verifierMetrics {
	auto := promauto.With(r)
	return &verifierMetrics{
		hits: auto.NewCounter(prometheus.CounterOpts{
			Name: "iapmesh_session_cache_hits_total", Help: "Session tokens whose signature this node had " +
				"verified before.",
		}),
		misses: auto.NewCounter(prometheus.CounterOpts{
			Name: "iapmesh_session_cache_misses_total",
			Help: "Session tokens that this node had not seen before, and verified.",
		}),
		refused: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_session_refused_total", Help: "Session tokens refused, by reason.",
		}, []string{"reason"}),
	}
}

type liveMetrics struct {
	open  *prometheus.GaugeVec   // by kind
	ended *prometheus.CounterVec // by reason
}

func newLiveMetrics(r prometheus.Registerer) *liveMetrics {
	auto := promauto.With(r)
	return &liveMetrics{
		open: auto.NewGaugeVec(prometheus.GaugeOpts{
			Name: "iapmesh_live_open",
			Help: "Requests and streams that are open now, by kind. A request may be left out for its first 25 ms.",
		}, []string{"kind"}),
		ended: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_live_ended_total",
			Help: "Requests and streams that were ended because they were no longer allowed, by reason.",
		}, []string{"reason"}),
	}
}

type keyMetrics struct {
	minted   prometheus.Counter
	announce *prometheus.CounterVec // by result
}

func newKeyMetrics(r prometheus.Registerer) *keyMetrics {
	auto := promauto.With(r)
	return &keyMetrics{
		minted: auto.NewCounter(prometheus.CounterOpts{
			Name: "iapmesh_session_minted_total", Help: "Session tokens that this node signed.",
		}),
		announce: auto.NewCounterVec(prometheus.CounterOpts{
			Name: "iapmesh_session_key_announcements_total",
			Help: "Announcements of this node's session keys to the leader, by result.",
		}, []string{"result"}),
	}
}
