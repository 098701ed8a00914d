# promtool test rules alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a mesh that is well has no alerts, also if it restarts a node and refuses users by policy
    interval: 1m
    input_series:
      - {series: 'up{job="iapmesh", instance="a"}', values: '1x30 0x2 1x60'}
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x30 _x2 0x60'}
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="b"}', values: '0x31 1x62'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="a"}', values: '1x93'}
      - {series: 'iapmesh_requests_total{job="iapmesh", instance="a", code="200"}', values: '0+6000x93'}
      - {series: 'iapmesh_requests_refused_total{job="iapmesh", instance="a", code="403", reason="denied"}', values: '0+3000x93'}
      - {series: 'iapmesh_requests_refused_total{job="iapmesh", instance="a", code="503", reason="ended"}', values: '0+300x93'}
      - {series: 'iapmesh_requests_refused_total{job="iapmesh", instance="a", code="503", reason="not_ready"}', values: '0x30 0+30x2 60x60'}
      - {series: 'iapmesh_sign_ins_total{job="iapmesh", provider="okta", result="ok"}', values: '0+10x93'}
      - {series: 'iapmesh_sign_ins_total{job="iapmesh", provider="okta", result="refused"}', values: '0+200x93'} # strangers
      - {series: 'iapmesh_warnings{job="iapmesh", instance="b", kind="node_down", subject="a", severity="warning"}', values: '_x31 1x1 stale'}
      - {series: 'iapmesh_upstream_healthy{job="iapmesh", instance="a", route="shop", upstream="x"}', values: '0x93'}
      - {series: 'iapmesh_upstream_healthy{job="iapmesh", instance="a", route="shop", upstream="y"}', values: '1x93'}
      - {series: 'iapmesh_oldest_pending_change_seconds{job="iapmesh", instance="a"}', values: '0+60x20 0x73'}
      - {series: 'iapmesh_nodes_stuck{job="iapmesh", instance="a"}', values: '0x93'}
      - {series: 'iapmesh_clock_offset_seconds{job="iapmesh", instance="a"}', values: '-2x93'}
      - {series: 'iapmesh_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a"}', values: '86400x93'}
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a", host="shop"}', values: '2000000x93'}
      - {series: 'iapmesh_key_rotation_overdue_seconds{job="iapmesh", instance="a", key="ci"}', values: '0+60x20 0x73'}
      - {series: 'iapmesh_audit_spool_ship_lag_seconds{job="iapmesh", instance="a"}', values: '0+60x4 0x88'}
      - {series: 'iapmesh_audit_spool_fullness_ratio{job="iapmesh", instance="a"}', values: '0.3x93'}
      - {series: 'iapmesh_audit_spool_poisoned{job="iapmesh", instance="a"}', values: '0x93'}
      - {series: 'iapmesh_audit_export_waiting_records{job="iapmesh", instance="a", export="siem"}', values: '5x93'}
      - {series: 'iapmesh_audit_export_records_total{job="iapmesh", instance="a", export="siem"}', values: '0+100x93'}
      - {series: 'iapmesh_denials_total{job="iapmesh", instance="a", result="forged"}', values: '0x93'}
      - {series: 'iapmesh_nodes_running_twice{job="iapmesh", instance="a"}', values: '0x93'}
      - {series: 'iapmesh_node_problem{job="iapmesh", instance="a", cause="secrets"}', values: '0x93'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[90m])', eval_time: 90m}

  - name: everything that can go wrong at one node
    interval: 1m
    input_series:
      - {series: 'up{job="iapmesh", instance="down"}', values: '0x90'}
      - {series: 'iapmesh_warnings{job="iapmesh", instance="a", kind="region_down", subject="eu", severity="critical"}', values: '1x90'}
      - {series: 'iapmesh_warnings{job="iapmesh", instance="a", kind="node_down", subject="down", severity="warning"}', values: '1x90'}
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x90'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="a"}', values: '1x30 60+60x60'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="b"}', values: '-1x90'}
      - {series: 'iapmesh_staleness_left_seconds{job="iapmesh", instance="b"}', values: '0x90'}
      - {series: 'iapmesh_requests_total{job="iapmesh", instance="a", code="200"}', values: '0+6000x90'}
      - {series: 'iapmesh_requests_refused_total{job="iapmesh", instance="a", code="503", reason="stale"}', values: '0+120x90'}
      # one request a minute, and each one is refused
      - {series: 'iapmesh_requests_total{job="iapmesh", instance="quiet", code="503"}', values: '0+1x90'}
      - {series: 'iapmesh_requests_refused_total{job="iapmesh", instance="quiet", code="503", reason="stale"}', values: '0+1x90'}
      - {series: 'iapmesh_sign_ins_total{job="iapmesh", provider="okta", result="ok"}', values: '0+1x90'}
      - {series: 'iapmesh_sign_ins_total{job="iapmesh", provider="okta", result="provider_unavailable"}', values: '0+3x90'}
      - {series: 'iapmesh_upstream_healthy{job="iapmesh", instance="a", route="shop", upstream="x"}', values: '0x90'}
      - {series: 'iapmesh_upstream_healthy{job="iapmesh", instance="b", route="shop", upstream="x"}', values: '0x90'}
      - {series: 'iapmesh_upstream_healthy{job="iapmesh", instance="c", route="shop", upstream="node://a"}', values: '1x90'}
      - {series: 'iapmesh_oldest_pending_change_seconds{job="iapmesh", instance="a"}', values: '0+60x90'}
      - {series: 'iapmesh_clock_offset_seconds{job="iapmesh", instance="a"}', values: '-20x90'}
      - {series: 'iapmesh_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a"}', values: '18000x90'}
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a", host="shop"}', values: '86400x90'}
      - {series: 'iapmesh_key_rotation_overdue_seconds{job="iapmesh", instance="a", key="ci"}', values: '0+60x90'}
      - {series: 'iapmesh_audit_spool_ship_lag_seconds{job="iapmesh", instance="a"}', values: '0+60x90'}
      - {series: 'iapmesh_audit_spool_fullness_ratio{job="iapmesh", instance="a"}', values: '0+0.01x90'}
      - {series: 'iapmesh_audit_export_waiting_records{job="iapmesh", instance="a", export="siem"}', values: '5+5x90'}
      - {series: 'iapmesh_audit_export_records_total{job="iapmesh", instance="a", export="siem"}', values: '100x90'}
      - {series: 'iapmesh_audit_export_refused_total{job="iapmesh", instance="a", export="siem"}', values: '0x80 1x10'}
      - {series: 'iapmesh_denials_total{job="iapmesh", instance="a", result="forged"}', values: '0x80 1x10'}
      - {series: 'iapmesh_node_problem{job="iapmesh", instance="a", cause="configuration"}', values: '0x80 1x10'}
    alert_rule_test:
      - alertname: IapmeshNodeCannotUseState
        eval_time: 85m
        exp_alerts:
          - exp_labels: {job: iapmesh, instance: a, cause: configuration, severity: critical}
            exp_annotations:
              summary: 'a cannot use the mesh state (cause: configuration)'
              description: The node is not ready. Users who reach it get status 503.
              runbook_url: https://github.com/iapmesh/iapmesh/blob/main/docs/runbooks/alerts.md#iapmeshnodecannotusestate
    promql_expr_test:
      - expr: count by (alertname, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 85m
        exp_samples:
          - {value: 1, labels: '{alertname="IapmeshUrgentWarning", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshWarning", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshRequestsRefused", instance="a", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshRequestsRefused", instance="quiet", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshSignInsFail", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshNodeCannotUseState", instance="a", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshApplicationDown", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshNodeDown", instance="down", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshNodeCutOff", instance="a", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshNodeCutOff", instance="b", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshStalenessDeadline", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshNodeBehind", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshClockWrong", instance="a", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshNodeCertificateExpires", instance="a", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshHostCertificateExpires", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshKeyRotationLate", instance="a", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshAuditNotShipped", instance="a", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshAuditLogUnusable", instance="a", severity="critical"}'}
          - {value: 1, labels: '{alertname="IapmeshAuditExportStopped", instance="a", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshAuditExportIncomplete", instance="a", severity="warning"}'}
          - {value: 1, labels: '{alertname="IapmeshNodeSuspicious", severity="critical"}'}

  - name: the notice for a host's certificate scales with its lifetime
    interval: 1m
    input_series:
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a", host="fresh"}', values: '518400x70'}
      - {series: 'iapmesh_host_certificate_lifetime_seconds{job="iapmesh", instance="a", host="fresh"}', values: '518400x70'}
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a", host="due"}', values: '172800x70'}
      - {series: 'iapmesh_host_certificate_lifetime_seconds{job="iapmesh", instance="a", host="due"}', values: '518400x70'}
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a", host="overdue"}', values: '518400x70'}
      - {series: 'iapmesh_host_certificate_lifetime_seconds{job="iapmesh", instance="a", host="overdue"}', values: '518400x70'}
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="b", host="overdue"}', values: '43200x70'}
      - {series: 'iapmesh_host_certificate_lifetime_seconds{job="iapmesh", instance="b", host="overdue"}', values: '518400x70'}
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a", host="long"}', values: '691200x70'}
      - {series: 'iapmesh_host_certificate_lifetime_seconds{job="iapmesh", instance="a", host="long"}', values: '7776000x70'}
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a", host="long-ending"}', values: '518400x70'}
      - {series: 'iapmesh_host_certificate_lifetime_seconds{job="iapmesh", instance="a", host="long-ending"}', values: '7776000x70'}
      - {series: 'iapmesh_host_certificate_expiry_timestamp_seconds{job="iapmesh", instance="old", host="no-lifetime"}', values: '518400x70'}
    promql_expr_test:
      - expr: count by (host) (ALERTS{alertname="IapmeshHostCertificateExpires", alertstate="firing"})
        eval_time: 70m
        exp_samples:
          - {value: 1, labels: '{host="overdue"}'}
          - {value: 1, labels: '{host="long-ending"}'}
          - {value: 1, labels: '{host="no-lifetime"}'}

  - name: without a leader there is one alert, not one for each node
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x5 0x15'}
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="b"}', values: '0x20'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="a"}', values: '1x5 60+60x15'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="b"}', values: '1x5 60+60x15'}
      - {series: 'iapmesh_raft_is_leader{job="iapmesh-test", instance="c"}', values: '1x20'}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: 'ALERTS{alertname="IapmeshNoLeader", alertstate="firing", job="iapmesh", severity="critical"}'}
    alert_rule_test:
      - eval_time: 20m
        alertname: IapmeshNoLeader
        exp_alerts:
          - exp_labels: {job: iapmesh, severity: critical}
            exp_annotations:
              summary: The mesh iapmesh has no leader
              description: >-
                The control plane cannot accept changes or joins. Users keep access until each route's max_staleness,
                which is a day by default.
              runbook_url: https://github.com/iapmesh/iapmesh/blob/main/docs/runbooks/alerts.md#iapmeshnoleader

  - name: an outage raises one alert with the time that is left
    interval: 1m
    input_series:
      - {series: 'iapmesh_staleness_left_seconds{job="iapmesh", instance="a"}', values: '86400-60x20 0x10'}
      - {series: 'iapmesh_staleness_left_seconds{job="iapmesh", instance="b"}', values: '86460-60x30'}
      - {series: 'iapmesh_staleness_left_seconds{job="iapmesh-healthy", instance="c"}', values: '+Inf+0x30'}
    alert_rule_test:
      - eval_time: 10m
        alertname: IapmeshStalenessDeadline
        exp_alerts:
          - exp_labels: {job: iapmesh, severity: warning}
            exp_annotations:
              summary: A proxy of iapmesh stops serving a route in 23h 50m 0s
              description: The proxy receives no state. Its users get 503 once the state is older than max_staleness.
              runbook_url: https://github.com/iapmesh/iapmesh/blob/main/docs/runbooks/alerts.md#iapmeshstalenessdeadline
      - eval_time: 25m
        alertname: IapmeshStalenessDeadline
        exp_alerts:
          - exp_labels: {job: iapmesh, severity: warning}
            exp_annotations:
              summary: A proxy of iapmesh has stopped serving routes
              description: The proxy receives no state. Its users get 503 once the state is older than max_staleness.
              runbook_url: https://github.com/iapmesh/iapmesh/blob/main/docs/runbooks/alerts.md#iapmeshstalenessdeadline

  - name: an Ingress controller that is replaced, and an Ingress that is soon corrected, raise no alert
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x30'}
      - {series: 'up{job="ingress-iapmesh", instance="old"}', values: '1x5 0 stale'}
      - {series: 'up{job="ingress-iapmesh", instance="new"}', values: '_x8 1x22'}
      - {series: 'iapmesh_ingress_last_sync_timestamp_seconds{job="ingress-iapmesh", instance="old"}', values: '0+60x5 stale'}
      - {series: 'iapmesh_ingress_last_sync_timestamp_seconds{job="ingress-iapmesh", instance="new"}', values: '_x8 0 540+60x21'}
      - {series: 'iapmesh_ingress_invalid_ingresses{job="ingress-iapmesh", instance="new"}', values: '_x8 1x10 0x11'}
    promql_expr_test:
      - expr: last_over_time(ALERTS{alertstate="firing"}[30m])
        eval_time: 30m
        exp_samples: []

  - name: a failing Ingress controller raises its own alerts, and does not count as a node
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x20'}
      - {series: 'iapmesh_ingress_last_sync_timestamp_seconds{job="ingress-iapmesh-stale", instance="eu"}', values: '0+60x5 300x14'}
      - {series: 'iapmesh_ingress_last_sync_timestamp_seconds{job="ingress-iapmesh-stale", instance="us"}', values: '0+60x20'}
      - {series: 'iapmesh_ingress_last_sync_timestamp_seconds{job="ingress-iapmesh-never", instance="old"}', values: '0x17 stale'}
      - {series: 'iapmesh_ingress_last_sync_timestamp_seconds{job="ingress-iapmesh-never", instance="new"}', values: '_x18 0x2'}
      - {series: 'up{job="ingress-iapmesh-down", instance="eu"}', values: '0x20'}
      - {series: 'up{job="ingress-iapmesh-gone", instance="eu"}', values: '1x5 stale'}
      - {series: 'up{job="ingress-nginx", instance="eu"}', values: '0x20'}
      - {series: 'iapmesh_ingress_invalid_ingresses{job="ingress-iapmesh", instance="eu"}', values: '2x20'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="IapmeshIngressSyncStale", job="ingress-iapmesh-stale"}'}
          - {value: 1, labels: '{alertname="IapmeshIngressSyncStale", job="ingress-iapmesh-never"}'}
          - {value: 1, labels: '{alertname="IapmeshIngressSyncStale", job="ingress-iapmesh-down"}'}
          - {value: 1, labels: '{alertname="IapmeshIngressSyncStale", job="ingress-iapmesh-gone"}'}
          - {value: 1, labels: '{alertname="IapmeshIngressInvalid", job="ingress-iapmesh"}'}
      - expr: job:iapmesh:nodes
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: 'job:iapmesh:nodes{job="iapmesh"}'}
