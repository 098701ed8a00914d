package activity

import (
	"github.com/prometheus/client_golang/prometheus"

	"github.com/iapmesh/iapmesh/node/control/txn"
	"github.com/iapmesh/iapmesh/node/state"
)

const snapshotKey = state.PrefixActivity + "snapshot"

// RecordSnapshot records that the leader has just sent a complete snapshot.
func RecordSnapshot(w *txn.Writer) {
	ctx, cancel := detach()
	defer cancel()
	touch(ctx, w, snapshotKey)
}

// NewSnapshotMetric returns the collector for the time of the last snapshot. It has a series only on the
// leader, and only once a snapshot has been recorded.
func NewSnapshotMetric(w *txn.Writer) prometheus.Collector {
	return snapshotMetric{w, prometheus.NewDesc("iapmesh_last_snapshot_timestamp_seconds",
		"When the mesh last sent a complete snapshot to iapmesh save snapshot, exported by the leader.",
		nil, nil)}
}

type snapshotMetric struct {
	writer *txn.Writer
	desc   *prometheus.Desc
}

func (m snapshotMetric) Describe(ch chan<- *prometheus.Desc) { ch <- m.desc }

func (m snapshotMetric) Collect(ch chan<- prometheus.Metric) {
	if term, _ := m.writer.Leading(); term == 0 {
		return
	}

	ctx, cancel := detach()
	defer cancel()
	if e, err := m.writer.Store.Get(ctx, snapshotKey); err == nil {
		ch <- prometheus.MustNewConstMetric(m.desc, prometheus.GaugeValue, float64(timeOf(e).Unix()))
	}
}
