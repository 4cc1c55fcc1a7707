# Prometheus alert rules; see docs/monitoring.md. `make check-extended` tests them with promtool.
groups:
  - name: swarmnet-managers
    rules:
      - alert: SwarmnetNoLeader
        # Also fires if no manager reports at all, unless a visible worker still has a session, or all workers of
        # the last day were in store mode.
        expr: >-
          max(swarmnet_raft_has_leader) == 0
          or (
            absent(swarmnet_raft_has_leader)
            unless on () max(swarmnet_worker_session_up) == 1
            unless on () (
              last_over_time(swarmnet_worker_store_up[1d]) unless on () last_over_time(swarmnet_worker_session_up[1d])
            )
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: The swarm has no leader and accepts no changes
          fix: "Run `swarmnet status` on any manager to see which managers are down and what to do."
      - alert: SwarmnetManagerUnreachable
        expr: min by (node) (swarmnet_raft_peer_reachable) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Manager {{ $labels.node }} is unreachable from another manager"
          fix: "Run `swarmnet status` on another manager for the cause."
      - alert: SwarmnetSlowJournal
        expr: histogram_quantile(0.99, sum by (le, instance) (rate(swarmnet_raft_journal_sync_duration_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow and delays every change"
          fix: Move the manager's state directory to a faster disk.
      - alert: SwarmnetBusyManager
        expr: swarmnet_event_loop_busy_max_seconds > 0.5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The manager {{ $labels.instance }} is overloaded"
          fix: Give the manager more CPU. For a bug report, run `swarmnet debug dump`.
      - alert: SwarmnetDiskNearlyFull
        # Applies to managers and workers.
        expr: swarmnet_disk_free_bytes < swarmnet_disk_low_bytes
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left"
          fix: Free space under /var/lib/swarmnet. With a full disk, managers accept only removals, and workers start no tasks.
  - name: swarmnet-workers
    rules:
      - alert: SwarmnetWorkerDown
        expr: max(swarmnet_workers{state="down"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} workers are down"
          fix: "Run `swarmnet status` to list them. Remove permanently lost workers with `swarmnet node rm`."
      - alert: SwarmnetServiceBroken
        # A crash loop also passes through `starting`. A long update of a sound service is never `broken`.
        expr: >-
          max by (service) (swarmnet_service_problem)
          and on (service) max_over_time(swarmnet_service_problem{state="broken"}[2m])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The tasks of service {{ $labels.service }} keep ending, or cannot start"
          fix: "Run `swarmnet status` for the cause, and `swarmnet service logs {{ $labels.service }}` for the tasks' output."
      - alert: SwarmnetSlotWaitsForData
        expr: max by (service) (swarmnet_waiting_slots) > 0
        labels: {severity: warning}
        annotations:
          summary: "Service {{ $labels.service }} waits for its data, or for the node that has it"
          fix: "Run `swarmnet status` for the node, and for the command that lets the service go on."
      - alert: SwarmnetWorkerAlone
        expr: swarmnet_worker_session_up == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The worker {{ $labels.instance }} cannot reach any manager"
          fix: Allow 2377/tcp from the worker to the managers. Run `swarmnet info` on the worker for the last error.
      - alert: SwarmnetStoreLost
        expr: swarmnet_worker_store_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The worker {{ $labels.instance }} has lost its cluster store"
          fix: Run `swarmnet status` on that host for the cause. Traffic continues, but new containers cannot connect.
      - alert: SwarmnetCertificateNotRenewed
        # Nodes renew with at least a fifth of the lifetime left. After the lifetime is changed, use the shortest
        # recent value until all certificates are renewed.
        expr: >-
          min by (node) (swarmnet_certificate_expiry_timestamp_seconds) - time()
          < scalar(
            clamp_max(0.1 * min(min_over_time(swarmnet_certificate_lifetime_seconds[14d])), 5 * 86400)
            or vector(5 * 86400)
          )
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.node }} expires within {{ $value | humanizeDuration }}"
          fix: Automatic renewal is failing. Run `swarmnet monitor` on that node for the reason.
  - name: swarmnet-encryption
    rules:
      - alert: SwarmnetNetworkUnguarded
        expr: swarmnet_network_guarded == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "A plaintext guard of network {{ $labels.network }} is missing on {{ $labels.instance }}"
          fix: The worker should reinstall the guard. If it does not, run `swarmnet monitor` there for the reason.
      - alert: SwarmnetPlaintextDropped
        expr: sum by (instance, direction) (increase(swarmnet_plaintext_dropped_total[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} dropped plaintext packets ({{ $labels.direction }}): an attack, or a peer without keys"
          fix: "Run `swarmnet encryption status --per-node` to find a swarm's nodes, and `swarmnet encryption verify NETWORK` to test."
      - alert: SwarmnetNodeCannotRunTasks
        expr: max by (node, subject) (swarmnet_node_condition{kind="cannot_run_tasks"})
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} cannot run tasks: {{ $labels.subject }}"
          fix: Run `swarmnet status` for the fix. Running tasks stay, and new ones go to other nodes.
      - alert: SwarmnetConntrackNearlyFull
        expr: max by (node, subject) (swarmnet_node_condition{kind="conntrack_nearly_full"})
        labels: {severity: warning}
        annotations:
          summary: "The conntrack table of {{ $labels.node }} is over 80% full; largest user: {{ $labels.subject }}"
          fix: Reduce that user's connections, or raise net.netfilter.nf_conntrack_max on the host.
      - alert: SwarmnetConntrackFull
        expr: max by (node, subject) (swarmnet_node_condition{kind="conntrack_full"})
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.node }} drops new connections for lack of conntrack entries; largest user: {{ $labels.subject }}"
          fix: Reduce that user's connections, or raise net.netfilter.nf_conntrack_max on the host.
      - alert: SwarmnetPathBlocked
        expr: max by (node, peer, subject) (swarmnet_node_condition{kind="blocked"})
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.subject }} from {{ $labels.peer }} does not reach {{ $labels.node }}"
          fix: "Allow {{ $labels.subject }} from {{ $labels.peer }} to {{ $labels.node }} in every firewall between them."
      - alert: SwarmnetTrafficDropped
        expr: max by (node, kind, subject) (swarmnet_node_condition{kind=~"mtu_too_large|route_overlap|quota|tunnel_failed|plaintext|packet_loss|wrong_source"})
        labels: {severity: warning}
        annotations:
          summary: "Tasks on {{ $labels.node }} lose packets: {{ $labels.kind }} ({{ $labels.subject }})"
          fix: Run `swarmnet status` for the cause and the fix.
      - alert: SwarmnetForgedPackets
        expr: sum by (instance, network) (increase(swarmnet_tunnel_unauthentic_packets[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} received forged, damaged or very late packets on network {{ $labels.network }}"
          fix: >-
            In a swarm, run `swarmnet encryption status` to find the peer. A few are normal just after either host
            boots, because its keys change. Reordering is another cause: a packet that over 4,096 others have overtaken,
            as in a congested queue, fails authentication too.
      - alert: SwarmnetKeyRotationOverdue
        # This and the next apply to swarms and to store mode.
        expr: time() - min by (scope) (swarmnet_key_rotation_due_timestamp_seconds > 0) > 900
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The keys of {{ $labels.scope }} should have been rotated {{ $value | humanizeDuration }} ago"
          fix: "Run `swarmnet key ls` to see the current step and the nodes that it waits for."
      - alert: SwarmnetKeyRotationWaits
        expr: max by (scope) (swarmnet_key_rotation_waiting_nodes) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A rotation of {{ $labels.scope }} waits for {{ $value }} nodes"
          fix: "Run `swarmnet key ls` to list them. At its deadline, the rotation continues without them."
