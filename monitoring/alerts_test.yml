# Tests for `promtool test rules`: the main alerts fire when they should, and not earlier.
rule_files: [alerts.yml]
evaluation_interval: 30s
tests:
  - interval: 30s
    input_series:
      - series: swarmnet_node_condition{instance="m1", kind="blocked", node="w2", peer="w1", subject="UDP port 4789"}
        values: 1 stale
      - series: swarmnet_node_condition{instance="m1", kind="esp_in_udp", node="w2", peer="w1"}
        values: 1 1
      - series: swarmnet_node_condition{instance="m1", kind="cannot_run_tasks", node="w1", subject="its disk is full"}
        values: 1 stale
      - series: swarmnet_node_condition{instance="m1", kind="conntrack_nearly_full", node="w1", subject="service web"}
        values: 1 stale
      - series: swarmnet_node_condition{instance="m1", kind="conntrack_full", node="w2", subject="other programs"}
        values: 1 stale
      - series: swarmnet_waiting_slots{instance="m1", service="db"}
        values: 1 stale
    alert_rule_test:
      - alertname: SwarmnetSlotWaitsForData
        eval_time: 0s
        exp_alerts:
          - exp_labels: {severity: warning, service: db}
            exp_annotations:
              summary: Service db waits for its data, or for the node that has it
              fix: "Run `swarmnet status` for the node, and for the command that lets the service go on."
      - alertname: SwarmnetConntrackNearlyFull
        eval_time: 0s
        exp_alerts:
          - exp_labels: {severity: warning, node: w1, subject: service web}
            exp_annotations:
              summary: "The conntrack table of w1 is over 80% full; largest user: service web"
              fix: Reduce that user's connections, or raise net.netfilter.nf_conntrack_max on the host.
      - alertname: SwarmnetConntrackFull
        eval_time: 0s
        exp_alerts:
          - exp_labels: {severity: critical, node: w2, subject: other programs}
            exp_annotations:
              summary: "w2 drops new connections for lack of conntrack entries; largest user: other programs"
              fix: Reduce that user's connections, or raise net.netfilter.nf_conntrack_max on the host.
      - alertname: SwarmnetNodeCannotRunTasks
        eval_time: 0s
        exp_alerts:
          - exp_labels: {severity: critical, node: w1, subject: its disk is full}
            exp_annotations:
              summary: "w1 cannot run tasks: its disk is full"
              fix: Run `swarmnet status` for the fix. Running tasks stay, and new ones go to other nodes.
      - {alertname: SwarmnetNodeCannotRunTasks, eval_time: 30s}
      - alertname: SwarmnetPathBlocked
        eval_time: 0s
        exp_alerts:
          - exp_labels: {severity: critical, node: w2, peer: w1, subject: UDP port 4789}
            exp_annotations:
              summary: UDP port 4789 from w1 does not reach w2
              fix: Allow UDP port 4789 from w1 to w2 in every firewall between them.
      - {alertname: SwarmnetPathBlocked, eval_time: 30s}
      - {alertname: SwarmnetTrafficDropped, eval_time: 30s}
  - interval: 30s
    input_series:
      - series: swarmnet_raft_has_leader{instance="m1"}
        values: 1 1 0 0 0 0
      - series: swarmnet_raft_has_leader{instance="m2"}
        values: 1 1 0 0 0 0
      - series: swarmnet_network_guarded{instance="w1", network="n"}
        values: 1 1 1 1 1 1
      - series: swarmnet_plaintext_dropped_total{instance="w1", direction="in"}
        values: 0 0 0 0 20 20
    alert_rule_test:
      - {eval_time: 30s, alertname: SwarmnetNoLeader}
      - eval_time: 2m
        alertname: SwarmnetNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: The swarm has no leader and accepts no changes
              fix: "Run `swarmnet status` on any manager to see which managers are down and what to do."
      - {eval_time: 2m, alertname: SwarmnetNetworkUnguarded}
      - {eval_time: 1m, alertname: SwarmnetPlaintextDropped}
    promql_expr_test:
      - expr: count(ALERTS{alertname="SwarmnetPlaintextDropped", alertstate="firing"})
        eval_time: 150s
        exp_samples: [{labels: "{}", value: 1}]
  # A host rebooted, and a peer briefly sent with its old key. The counter stays up for hours.
  - interval: 30s
    input_series:
      - series: swarmnet_tunnel_unauthentic_packets{instance="w1", network="n", peer="p"}
        values: 0 0 5x40
    promql_expr_test:
      - expr: count(ALERTS{alertname="SwarmnetForgedPackets", alertstate="firing"})
        eval_time: 2m
        exp_samples: [{labels: "{}", value: 1}]
      - expr: count(ALERTS{alertname="SwarmnetForgedPackets", alertstate="firing"})
        eval_time: 10m
  - interval: 30s
    input_series:
      - series: swarmnet_disk_free_bytes{instance="m1"}
        values: 4096 4096 1024 1024 1024 1024
      - series: swarmnet_disk_low_bytes{instance="m1"}
        values: 2048x5
    alert_rule_test:
      - {eval_time: 30s, alertname: SwarmnetDiskNearlyFull}
      - eval_time: 150s
        alertname: SwarmnetDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, instance: m1}
            exp_annotations:
              summary: The disk of m1 has 1kiB left
              fix: Free space under /var/lib/swarmnet. With a full disk, managers accept only removals, and workers start no tasks.
  # All managers are down: their series end, and workers report no session.
  - interval: 30s
    input_series:
      - series: swarmnet_raft_has_leader{instance="m1"}
        values: 1 1 stale
      - series: swarmnet_worker_session_up{instance="w1"}
        values: 1 1 0x10
    promql_expr_test: &no_leader
      - expr: count(ALERTS{alertname="SwarmnetNoLeader", alertstate="firing"})
        eval_time: 30s
      - expr: count(ALERTS{alertname="SwarmnetNoLeader", alertstate="firing"})
        eval_time: 4m
        exp_samples: [{labels: "{}", value: 1}]
  # The same, with no worker visible.
  - interval: 30s
    input_series:
      - series: swarmnet_raft_has_leader{instance="m1"}
        values: 1 1 stale
    promql_expr_test: *no_leader
  # A Prometheus that sees only one worker must not alert while that worker has a session.
  - interval: 30s
    input_series:
      - series: swarmnet_worker_session_up{instance="w1"}
        values: 1x20
    promql_expr_test:
      - expr: count(ALERTS{alertname="SwarmnetNoLeader"})
        eval_time: 8m
  # Two-hour certificates: w1 renews in time, and the other node does not.
  - interval: 1m
    input_series:
      - series: swarmnet_certificate_lifetime_seconds{instance="m1"}
        values: 7200x120
      - series: swarmnet_certificate_expiry_timestamp_seconds{node="w1", instance="m1"}
        values: 7200x90 12600x30
      - series: swarmnet_certificate_expiry_timestamp_seconds{node="w2", instance="m1"}
        values: 7200x120
    promql_expr_test:
      - expr: ALERTS{alertname="SwarmnetCertificateNotRenewed"}
        eval_time: 105m
      - expr: count by (node) (ALERTS{alertname="SwarmnetCertificateNotRenewed", alertstate="firing"})
        eval_time: 112m
        exp_samples: [{labels: '{node="w2"}', value: 1}]
  - interval: 1m
    input_series:
      - series: swarmnet_key_rotation_due_timestamp_seconds{scope="gossip", instance="m1"}
        values: 600x60
      - series: swarmnet_certificate_expiry_timestamp_seconds{node="w1", instance="m1"}
        values: 434000x60
      - series: swarmnet_raft_has_leader{instance="m1"}
        values: 1x60
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="SwarmnetCertificateNotRenewed"}', value: 1}
          - {labels: '{alertname="SwarmnetKeyRotationOverdue"}', value: 1}
  # Store mode. A healthy host raises nothing, and one whose worker stops raises no alert about a swarm.
  - interval: 30s
    input_series:
      - series: swarmnet_worker_store_up{instance="h1"}
        values: 1x20 stale
      - series: swarmnet_workers{instance="h1", state="ready"}
        values: 2x20 stale
      - series: swarmnet_key_rotation_due_timestamp_seconds{instance="h1", scope="blue"}
        values: 43200x20 stale
      - series: swarmnet_key_rotation_waiting_nodes{instance="h1", scope="blue"}
        values: 0x20 stale
    promql_expr_test:
      - {expr: ALERTS, eval_time: 9m}
      - {expr: ALERTS, eval_time: 30m}
  # h1 loses the store. h2 still has it, and sees a rotation wait for h1 and another that never starts.
  - interval: 30s
    input_series:
      - series: swarmnet_worker_store_up{instance="h1"}
        values: 1 1 0x60
      - series: swarmnet_worker_store_up{instance="h2"}
        values: 1x62
      - series: swarmnet_key_rotation_waiting_nodes{instance="h2", scope="blue"}
        values: 0x9 1x52
      - series: swarmnet_key_rotation_due_timestamp_seconds{instance="h2", scope="red"}
        values: 600x62
    alert_rule_test:
      - {eval_time: 2m, alertname: SwarmnetStoreLost}
      - eval_time: 3m
        alertname: SwarmnetStoreLost
        exp_alerts:
          - exp_labels: {severity: critical, instance: h1}
            exp_annotations:
              summary: The worker h1 has lost its cluster store
              fix: Run `swarmnet status` on that host for the cause. Traffic continues, but new containers cannot connect.
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="SwarmnetStoreLost"}', value: 1}
          - {labels: '{alertname="SwarmnetKeyRotationWaits"}', value: 1}
          - {labels: '{alertname="SwarmnetKeyRotationOverdue"}', value: 1}
  # A store-mode host does not hide the loss of a swarm's managers.
  - interval: 30s
    input_series:
      - series: swarmnet_worker_store_up{instance="h1"}
        values: 1x12
      - series: swarmnet_raft_has_leader{instance="m1"}
        values: 1 1 stale
      - series: swarmnet_worker_session_up{instance="w1"}
        values: 1 1 0x10
    promql_expr_test: *no_leader
  # Only a service that stays broken alerts: not a long update, nor one that has recovered.
  - interval: 30s
    input_series:
      - series: swarmnet_service_problem{instance="m1", service="loop", state="broken"}
        values: 1x4 stale 1x6
      - series: swarmnet_service_problem{instance="m1", service="loop", state="starting"}
        values: _x5 1 stale
      - series: swarmnet_service_problem{instance="m1", service="updated", state="starting"}
        values: 1x12
      - series: swarmnet_service_problem{instance="m1", service="recovered", state="broken"}
        values: 1x8 stale
    alert_rule_test:
      - {eval_time: 4m, alertname: SwarmnetServiceBroken}
      - eval_time: 5m
        alertname: SwarmnetServiceBroken
        exp_alerts:
          - exp_labels: {severity: warning, service: loop}
            exp_annotations:
              summary: The tasks of service loop keep ending, or cannot start
              fix: "Run `swarmnet status` for the cause, and `swarmnet service logs loop` for the tasks' output."
