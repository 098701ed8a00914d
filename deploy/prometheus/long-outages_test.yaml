# promtool test rules long-outages_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 6h
tests:
  - name: a mesh pages for as long as its targets are down, whatever its job is called
    interval: 6h
    input_series:
      - {series: 'up{job="sso", instance="a"}', values: '1 0x40'}
      - {series: 'iapmesh_view_age_seconds{job="sso", instance="a"}', values: '1 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10d
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNoLeader", job="sso"}'}]

  - name: a mesh whose targets have vanished pages for seven days
    interval: 6h
    input_series:
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="a"}', values: '1 stale'}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6d18h
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNoLeader"}'}]
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 8d
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNotMonitored"}'}]

  - name: backups alert after two missed nights, until the next snapshot
    interval: 6h
    input_series:
      # Snapshots on days 0, 1 and 5.
      - series: 'iapmesh_last_snapshot_timestamp_seconds{job="iapmesh", instance="a"}'
        values: '0x3 86400x15 432000x3'
    alert_rule_test:
      - alertname: IapmeshBackupsStopped
        eval_time: 3d6h
        exp_alerts:
          - exp_labels: {job: iapmesh, severity: warning}
            exp_annotations:
              summary: The newest snapshot of iapmesh is 2d 6h 0m 0s old
              description: If all control nodes are lost, so are the changes since that snapshot. Check the backup job.
              runbook_url: https://github.com/iapmesh/iapmesh/blob/main/docs/runbooks/alerts.md#iapmeshbackupsstopped
    promql_expr_test:
      - {expr: 'ALERTS{alertname="IapmeshBackupsStopped"}', eval_time: 3d}
      - {expr: 'ALERTS{alertname="IapmeshBackupsStopped"}', eval_time: 5d}

  - name: backups do not alert if one night is missed, if the leader changes, or if a mesh has never had any
    interval: 6h
    input_series:
      - {series: 'iapmesh_last_snapshot_timestamp_seconds{job="iapmesh", instance="a"}', values: '0x3 86400x3 stale'}
      - series: 'iapmesh_last_snapshot_timestamp_seconds{job="iapmesh", instance="b"}'
        values: '_x8 86400x3 259200x3 345600x3 432000x3'
      - {series: 'iapmesh_raft_is_leader{job="iapmesh-test", instance="c"}', values: '1x23'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertname="IapmeshBackupsStopped"}[6d])', eval_time: 5d18h}
