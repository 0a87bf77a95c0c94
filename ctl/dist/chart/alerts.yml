# Alert rules of Prometheus for blkrepl. Scrape every node, witnesses too, under the job name `blkrepl`.
# With several clusters, give the targets of each a label `cluster`.
#
# The series blkrepl_finding are the findings of `blkrepl health`. They need a quorum, so the alerts that must fire
# without one read what each node measures.
groups:
  - name: blkrepl
    rules:
      - alert: BlkreplVolumeNotServed
        expr: |
          max by (job, cluster, volume) (blkrepl_volume_serving) == 0
          unless min by (job, cluster, volume) (blkrepl_volume_demoted) == 1
          unless max by (job, cluster, volume) (blkrepl_rollback_remaining_bytes)
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "No node serves volume {{ $labels.volume }}."
          description: "Its clients wait or fail. Next: blkrepl why {{ $labels.volume }}"

      - alert: BlkreplRequestsHeld
        expr: blkrepl_held_request_age_seconds > 5
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "Requests to volume {{ $labels.volume }} wait on {{ $labels.node }}."
          description: "The oldest has waited {{ $value | humanizeDuration }}. Next: blkrepl why {{ $labels.volume }}"

      - alert: BlkreplNoLease
        expr: blkrepl_lease_valid == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Node {{ $labels.node }} reaches no quorum."
          description: "It can serve no volume and run no service. Next, on that node: blkrepl status"

      - alert: BlkreplServiceDown
        expr: |
          max by (job, cluster, service) (
            label_replace(blkrepl_finding{kind=~"service_down|service_given_up"} == 1, "service", "$1", "subject", "(.*)")
          )
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Service {{ $labels.service }} runs nowhere."
          description: "No node can start it, or it failed on all. Next: blkrepl service show {{ $labels.service }}"

      - alert: BlkreplNodeDown
        expr: up{job="blkrepl"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The node at {{ $labels.instance }} does not answer."
          description: "One more failure may stop the cluster. Next, on another node: blkrepl status"

      - alert: BlkreplVolumeDegraded
        expr: |
          max by (job, cluster, volume) (
            label_replace(blkrepl_finding{kind=~"degraded|first_sync"} == 1, "volume", "$1", "subject", "(.*)")
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Volume {{ $labels.volume }} is degraded."
          description: "A replica is not in sync. Next: blkrepl why {{ $labels.volume }}"

      # Every finding that has no alert of its own. The series has the label `severity`.
      - alert: BlkreplFinding
        expr: |
          max by (job, cluster, kind, subject, severity) (blkrepl_finding{
            severity=~"warning|critical",
            kind!~"not_formed|no_quorum|not_served|service_down|service_given_up",
            kind!~"node_down|degraded|first_sync|replica_failed|copies_differ|slow_store"
          } == 1)
        for: 2m
        annotations:
          summary: "Finding {{ $labels.kind }} about {{ or $labels.subject \"the cluster\" }}."
          description: "Something is not served, or is less safe than it should be. Next: blkrepl health"

      - alert: BlkreplReplicaUnhealthy
        expr: blkrepl_replica_healthy == 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "The replica of volume {{ $labels.volume }} on {{ $labels.node }} has failed or hangs."
          description: "It cannot take over. Next: blkrepl why {{ $labels.volume }} {{ $labels.node }}"

      # Also errors that no client saw, because another replica supplied the block.
      - alert: BlkreplDiskErrors
        expr: increase(blkrepl_disk_errors_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The disk of volume {{ $labels.volume }} on {{ $labels.node }} reported errors ({{ $labels.kind }})."
          description: "Look at the disk. Next: blkrepl volume verify {{ $labels.volume }}"

      - alert: BlkreplCopiesDiffer
        expr: |
          max by (job, cluster, volume) (
            label_replace(blkrepl_finding{kind="copies_differ"} == 1, "volume", "$1", "subject", "(.*)")
          )
        labels:
          severity: warning
        annotations:
          summary: "The copies of volume {{ $labels.volume }} differ, or cannot be read."
          description: "Find out which copy is right. Next: blkrepl volume verify {{ $labels.volume }} --status"

      - alert: BlkreplFailover
        expr: increase(blkrepl_failovers_total[15m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Volume {{ $labels.volume }} failed over to {{ $labels.node }}."
          description: "Its primary was lost, or all of its nodes have restarted. Next, on that node: blkrepl events"

      - alert: BlkreplControlStoreSlow
        expr: |
          max by (job, cluster, node) (
            label_replace(blkrepl_finding{kind="slow_store"} == 1, "node", "$1", "subject", "(.*)")
          )
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "A flush of the cluster state of {{ $labels.node }} takes 100 ms or more."
          description: "Elections and failovers take longer. Next, on that node: blkrepl doctor"

      # Nodes renew their own certificates.
      - alert: BlkreplClientCertificateEnds
        expr: max by (job, cluster, client) (blkrepl_client_certificate_expiry_timestamp_seconds) - time() < 14 * 86400
        labels:
          severity: warning
        annotations:
          summary: "The certificate of client {{ $labels.client }} ends within 14 days, or has ended."
          description: "After that it cannot reconnect. Next: blkrepl client add {{ $labels.client }} --replace --valid 365d"
