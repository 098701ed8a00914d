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
