# promtool test rules outages_test.yaml
#
# An outage of the control plane or the whole mesh pages exactly once, and a mesh that works never pages.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: the only node dies
    interval: 1m
    input_series:
      - {series: 'up{job="iapmesh", instance="a"}', values: '1x10 0x19'}
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
    promql_expr_test:
      - &pagedOnce
        expr: count by (alertname, job) (count_over_time(ALERTS{alertstate="firing", severity="critical"}[30m]))
        eval_time: 30m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNoLeader", job="iapmesh"}'}]
      - &stillPaging
        expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 30m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNoLeader", job="iapmesh"}'}]
    alert_rule_test:
      - eval_time: 13m
        alertname: IapmeshNoLeader
        exp_alerts:
          - exp_labels: {job: iapmesh, severity: critical}
            exp_annotations:
              summary: The mesh iapmesh is down
              description: >-
                No node responds to Prometheus. Unless only monitoring has failed, users cannot reach any application.
              runbook_url: https://github.com/iapmesh/iapmesh/blob/main/docs/runbooks/alerts.md#iapmeshnoleader

  - name: all nodes were down before Prometheus started
    interval: 1m
    input_series:
      - {series: 'up{job="iapmesh", instance="a"}', values: '0x30'}
      - {series: 'up{job="iapmesh", instance="b"}', values: '0x30'}
      - {series: 'up{job="iapmesh", instance="c"}', values: '0x30'}
    promql_expr_test:
      - *pagedOnce
      - *stillPaging

  - name: all targets vanish from service discovery
    interval: 1m
    input_series:
      - {series: 'up{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="a"}', values: '1x10 stale'}
    promql_expr_test:
      - *pagedOnce
      - *stillPaging

  - name: only proxies are left, and they refuse requests and cannot renew their certificates
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="p"}', values: '1x10 60+60x19'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="q"}', values: '1x10 -1x19'}
      - {series: 'iapmesh_certificate_expiry_timestamp_seconds{job="iapmesh", instance="p"}', values: '22500x30'}
      - {series: 'iapmesh_requests_total{job="iapmesh", instance="p"}', values: '0+600x30'}
      - {series: 'iapmesh_requests_refused_total{job="iapmesh", instance="p", code="503", reason="stale"}', values: '0x15 0+600x14'}
    promql_expr_test:
      - *pagedOnce
      - *stillPaging

  - name: etcd loses quorum
    interval: 1m
    input_series:
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="a"}', values: '1x10 60+60x19'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="b"}', values: '1x10 60+60x19'}
    promql_expr_test:
      - *pagedOnce
      - *stillPaging

  - name: the page ends when the leader returns, and no other follows
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x5 stale _x13 1x10'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="p"}', values: '1x5 60+60x14 1x9'}
      - {series: 'iapmesh_requests_total{job="iapmesh", instance="p"}', values: '0+600x30'}
      - {series: 'iapmesh_requests_refused_total{job="iapmesh", instance="p", code="503", reason="stale"}', values: '0x9 0+600x10 6000x9'}
    promql_expr_test:
      - *pagedOnce
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 21m
        exp_samples: []

  - name: one of two meshes dies, in a job with another name and other targets
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x30'}
      - {series: 'iapmesh_view_age_seconds{job="pods", instance="b"}', values: '1x10 stale'}
      - {series: 'up{job="pods", instance="web"}', values: '1x30'}
    promql_expr_test:
      - expr: count by (alertname, job) (count_over_time(ALERTS{alertstate="firing", severity="critical"}[30m]))
        eval_time: 30m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNoLeader", job="pods"}'}]

  - name: a mesh on etcd, or a region of proxies, loses one node
    interval: 1m
    input_series:
      - {series: 'up{job="iapmesh", instance="a"}', values: '1x30'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="a"}', values: '1x30'}
      - {series: 'up{job="iapmesh", instance="b"}', values: '1x10 0x19'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="b"}', values: '1x10 stale'}
    promql_expr_test:
      - &neverPaged
        expr: count by (alertname, job) (count_over_time(ALERTS{alertstate="firing", severity="critical"}[30m]))
        eval_time: 30m
        exp_samples: []

  - name: the leader is in a region that another Prometheus scrapes
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '0x30'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="a"}', values: '1x30'}
      - {series: 'iapmesh_raft_last_contact_seconds{job="iapmesh", instance="a"}', values: '0.1x30'}
    promql_expr_test:
      - *neverPaged

  - name: the only pod restarts with a new address
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="b"}', values: '_x13 1x17'}
    promql_expr_test:
      - *neverPaged

  - name: other jobs are not meshes
    interval: 1m
    input_series:
      - {series: 'up{job="iapmesh-hosts", instance="a"}', values: '1x30'}
      - {series: 'up{job="web", instance="b"}', values: '0x30'}
    promql_expr_test:
      - *neverPaged

  # Each critical alert needs a case of this form: it fires, its series disappear, and somebody is still paged.
  - name: the series of IapmeshUrgentWarning disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_warnings{job="iapmesh", instance="a", severity="critical"}', values: '1x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshUrgentWarning", job="iapmesh"}'}]
      - *stillPaging

  - name: the series of IapmeshRequestsRefused disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_requests_total{job="iapmesh", instance="a"}', values: '0+600x10 stale'}
      - {series: 'iapmesh_requests_refused_total{job="iapmesh", instance="a", code="503"}', values: '0+600x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshRequestsRefused", job="iapmesh"}'}]
      - *stillPaging

  - name: the series of IapmeshSignInsFail disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_sign_ins_total{job="iapmesh", instance="a", result="failed"}', values: '0+600x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshSignInsFail", job="iapmesh"}'}]
      - *stillPaging

  - name: the series of IapmeshNoLeader disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '0x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNoLeader", job="iapmesh"}'}]
      - *stillPaging

  - name: the series of IapmeshNodeCutOff disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_view_age_seconds{job="iapmesh", instance="b"}', values: '100x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNodeCutOff", job="iapmesh"}'}]
      - *stillPaging

  - name: the series of IapmeshNodeCannotUseState disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_node_problem{job="iapmesh", instance="a"}', values: '1x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNodeCannotUseState", job="iapmesh"}'}]
      - *stillPaging

  - name: the series of IapmeshNodeCertificateExpires disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_certificate_expiry_timestamp_seconds{job="iapmesh", instance="a"}', values: '3600x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNodeCertificateExpires", job="iapmesh"}'}]
      - *stillPaging

  - name: the series of IapmeshAuditLogUnusable disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_audit_spool_poisoned{job="iapmesh", instance="a"}', values: '1x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshAuditLogUnusable", job="iapmesh"}'}]
      - *stillPaging

  - name: the series of IapmeshNodeSuspicious disappear
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x10 stale'}
      - {series: 'iapmesh_nodes_running_twice{job="iapmesh", instance="a"}', values: '1x10 stale'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 10m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshNodeSuspicious", job="iapmesh"}'}]
      - *stillPaging

  - name: a failing proxy vanishes, and the leader reports that its region is down
    interval: 1m
    input_series:
      - {series: 'iapmesh_raft_is_leader{job="iapmesh", instance="a"}', values: '1x30'}
      - {series: 'iapmesh_node_problem{job="iapmesh", instance="p"}', values: '1x10 stale'}
      - {series: 'iapmesh_warnings{job="iapmesh", instance="a", kind="region_down", severity="critical"}', values: '_x11 1x19'}
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing", severity="critical"})
        eval_time: 30m
        exp_samples: [{value: 1, labels: '{alertname="IapmeshUrgentWarning", job="iapmesh"}'}]
