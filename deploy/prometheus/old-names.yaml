# Records metrics under their iapmesh 0.1 names, for alerts and dashboards that still use those names. Add this file to
# rule_files once no node runs 0.1.
#
# A metric is included only if the current metrics yield the same value. See docs/upgrading-older.md for the others.
#
# To test a change: promtool test rules old-names_test.yaml
groups:
  - name: iapmesh-old-names
    rules:
      - record: iapmesh_receipts_oldest_open_seconds
        expr: iapmesh_oldest_pending_change_seconds
      # In 0.1, only nodes without the control role exported this metric. iapmesh_nodes_stuck identifies the control
      # nodes.
      - record: iapmesh_replica_revision_index
        expr: iapmesh_view_revision_index unless iapmesh_nodes_stuck
