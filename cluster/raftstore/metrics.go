package raftstore

import (
	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promauto"
)

// makeMetrics registers this member's metrics. The gauges call State on each scrape.
func (s *Store) makeMetrics() {
	auto := promauto.With(s.cfg.Registerer)
	s.commitSeconds = auto.NewHistogram(prometheus.HistogramOpts{
		Name:    "iapmesh_raft_commit_seconds",
		Help:    "Time from the proposal of a commit on the leader until the leader applied it.",
		Buckets: prometheus.ExponentialBuckets(0.0005, 2, 14),
	})

	gauge := func(name, help string, value func(State) float64) {
		auto.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 { return value(s.State()) })
	}
	gauge("iapmesh_raft_is_leader", "1 if this member is the leader, otherwise 0.", func(st State) float64 {
		if st.Role == "leader" {
			return 1
		}
		return 0
	})
	gauge("iapmesh_raft_term", "The current raft term.", func(st State) float64 { return float64(st.Term) })
	gauge("iapmesh_raft_applied_index", "Index of the last log entry applied to the state.",
		func(st State) float64 { return float64(st.AppliedIndex) })
	gauge("iapmesh_raft_last_contact_seconds", "Time since the last contact with the leader; 0 on the "+
		"leader, -1 if never.",
		func(st State) float64 {
			if st.LastContact < 0 {
				return -1
			}
			return st.LastContact.Seconds()
		})
}
