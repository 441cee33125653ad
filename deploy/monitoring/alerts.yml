# docs/operate/monitoring.md explains how to respond to each alert.
groups:
  - name: atoll
    rules:
      - alert: AtollNodeDown
        expr: up{job="atoll"} == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Node {{ $labels.node }} is unreachable" }
      - alert: AtollNoNodes
        expr: absent(up{job="atoll"})
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "Prometheus has discovered no nodes" }
      - alert: AtollNoLeader
        expr: max by (group) (atoll_raft_leads) == 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.group }} has no leader with a quorum" }
      - alert: AtollComponentDown
        expr: atoll_component_up == 0
        for: 2m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.component }} of node {{ $labels.node }} has failed" }
      - alert: AtollNodeFenced
        expr: atoll_fenced == 1
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "Node {{ $labels.node }} has frozen its sandboxes" }
      - alert: AtollClockSkew
        expr: atoll_timers_suspended == 1
        for: 2m
        labels: { severity: warning }
        annotations: { summary: "The clock of node {{ $labels.node }} disagrees with its peers, so its sandbox timers are suspended" }
      - alert: AtollElections
        expr: changes(atoll_raft_term[10m]) > 3
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.group }} keeps electing leaders" }
      - alert: AtollDiskWithoutCopy
        expr: atoll_sandboxes_without_copy > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} sandboxes of node {{ $labels.node }} have no replica on another node" }
      - alert: AtollCheckpointsFail
        expr: atoll_sandboxes_checkpoint_failing > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Restore points fail for {{ $value }} sandboxes of node {{ $labels.node }}" }
      - alert: AtollSaveMissedWrites
        expr: increase(atoll_save_repairs_total[1h]) > 0
        labels: { severity: critical }
        annotations: { summary: "Node {{ $labels.node }} found that recent saves of a disk lack a write" }
      - alert: AtollSandboxesUnresponsive
        expr: atoll_sandboxes_unresponsive > 0
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} sandboxes of node {{ $labels.node }} have a daemon that is not responding" }
      - alert: AtollUnderReplicated
        expr: sum(atoll_objects_under_replicated) > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "{{ $value }} disks, snapshots or images have too few replicas" }
      - alert: AtollBucketFails
        expr: atoll_bucket_up == 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Node {{ $labels.node }} cannot upload restore points to the bucket" }
      - alert: AtollOperationsFail
        expr: |
          sum by (node, operation) (rate(atoll_operation_duration_seconds_count{result="failed"}[10m]))
            / sum by (node, operation) (rate(atoll_operation_duration_seconds_count[10m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "On node {{ $labels.node }}, {{ $value | humanizePercentage }} of all {{ $labels.operation }} operations fail" }
      - alert: AtollApiErrors
        expr: |
          sum by (node) (rate(atoll_http_requests_total{door="api", code="5xx"}[10m]))
            / sum by (node) (rate(atoll_http_requests_total{door="api"}[10m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "Node {{ $labels.node }} fails {{ $value | humanizePercentage }} of API requests with a server error" }
      - alert: AtollRegionFull
        expr: |
          sum by (region) (atoll_node_sandboxes{kind="given"}) / sum by (region) (atoll_node_sandboxes{kind="total"}) > 0.9
            or sum by (region) (atoll_node_cpus{kind="given"}) / sum by (region) (atoll_node_cpus{kind="total"}) > 0.9
            or sum by (region) (atoll_node_memory_bytes{kind="given"}) / sum by (region) (atoll_node_memory_bytes{kind="total"}) > 0.9
            or sum by (region) (atoll_node_disk_bytes{kind="given"}) / sum by (region) (atoll_node_disk_bytes{kind="total"}) > 0.9
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Region {{ $labels.region }} is nearly full" }
      - alert: AtollWebhooksDropped
        expr: max by (group) (delta(atoll_webhook_messages{state="dropped"}[1h])) > 0
        labels: { severity: warning }
        annotations: { summary: "The webhook queue of {{ $labels.group }} is full and has dropped events" }
      - alert: AtollBackupOverdue
        expr: min by (job) (atoll_backup_age_seconds) > 2 * max by (job) (atoll_backup_interval_seconds)
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "There was no complete backup for {{ $value | humanizeDuration }}" }
      - alert: AtollDataFolderFull
        expr: atoll_data_folder_bytes{kind="available"} / ignoring(kind) atoll_data_folder_bytes{kind="total"} < 0.1
        for: 10m
        labels: { severity: critical }
        annotations: { summary: "The disk of node {{ $labels.node }} is nearly full" }
      - alert: AtollCertificateExpires
        expr: atoll_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        labels: { severity: critical }
        annotations: { summary: "The certificate of node {{ $labels.node }} expires in {{ $value | humanizeDuration }}" }
      - alert: AtollPublicCertificateExpires
        expr: atoll_public_certificate_expiry_timestamp_seconds - time() < 7 * 24 * 3600
        labels: { severity: critical }
        annotations: { summary: "The public certificate of node {{ $labels.node }} expires in {{ $value | humanizeDuration }}" }
