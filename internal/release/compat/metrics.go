package compat

// Metric describes one or more removed metrics of release 0.1 that have the same replacement.
type Metric struct {
	Old string // space-separated metric names
	// New is the PromQL expression with which deploy/prometheus/old-names.yaml records the old metric. It is
	// set only if it yields the same value, because an existing alert must not change its meaning.
	New     string
	Instead string // the closest alternative, usually a metric or a command
}

// Metrics returns the removed metrics.
func Metrics() []Metric {
	return []Metric{
		{Old: "iapmesh_receipts_oldest_open_seconds", New: "iapmesh_oldest_pending_change_seconds"},
		// Only nodes without the control role exported this metric.
		{Old: "iapmesh_replica_revision_index", New: "iapmesh_view_revision_index unless iapmesh_nodes_stuck"},

		{Old: "iapmesh_audience_key_oldest_timestamp_seconds", Instead: "iapmesh get recipient-groups"},
		{Old: "iapmesh_audit_aggregator_records_total iapmesh_audit_aggregator_refused_total " +
			"iapmesh_audit_aggregator_streams", Instead: "iapmesh_audit_spool_ship_lag_seconds"},
		{Old: "iapmesh_audit_spool_bytes", Instead: "iapmesh_audit_spool_fullness_ratio"},
		{Old: "iapmesh_audit_spool_commit_seconds", Instead: "iapmesh_audit_spool_fsync_seconds"},
		{Old: "iapmesh_audit_spool_records_total", Instead: "iapmesh_requests_total"},
		{Old: "iapmesh_authority_expiry_timestamp_seconds", Instead: "iapmesh get authorities"},
		{Old: "iapmesh_control_recoveries_total", Instead: "iapmesh get nodes"},
		{Old: "iapmesh_follow_commits_sent_total iapmesh_follow_resets_sent_total iapmesh_replica_commits_total " +
			"iapmesh_replica_resets_total", Instead: "iapmesh_view_revision_index"},
		{Old: "iapmesh_follow_followers iapmesh_replica_breaks_total iapmesh_replica_connected",
			Instead: "iapmesh_view_age_seconds"},
		{Old: "iapmesh_gossip_health_score", Instead: "iapmesh_gossip_members"},
		{Old: "iapmesh_gossip_messages_total", Instead: "iapmesh_gossip_refused_total"},
		{Old: "iapmesh_gossip_ring_phase iapmesh_gossip_ring_since_timestamp_seconds",
			Instead: "iapmesh get gossip-key"},
		{Old: "iapmesh_key_revocations_by_holder_total", Instead: "iapmesh query audit --kind revocation"},
		{Old: "iapmesh_key_rotations_total", Instead: "iapmesh_key_rotation_overdue_seconds"},
		{Old: "iapmesh_peer_connections iapmesh_peer_connections_ended_total iapmesh_peer_dials_total " +
			"iapmesh_peer_dialed_connections_ended_total iapmesh_peer_handshake_duration_seconds",
			Instead: "iapmesh_peer_handshakes_total"},
		{Old: "iapmesh_receipt_everywhere_seconds iapmesh_receipts_open",
			Instead: "iapmesh_oldest_pending_change_seconds"},
		{Old: "iapmesh_replica_persist_errors_total", Instead: "the log of the node"},
		{Old: "iapmesh_view_revision_epoch", Instead: "iapmesh status -o wide"},
	}
}
