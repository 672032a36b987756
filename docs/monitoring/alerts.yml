# Prometheus alerting rules. Each host reports its own view, so the rules take the maximum.
groups:
  - name: multiraft
    rules:
      - alert: MultiraftNoLeader
        expr: max by (job) (multiraft_groups_without_leader) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} groups have no leader"
          description: "Quorum is lost. Restart the hosts that `multiraft status` lists as unreachable."

      - alert: MultiraftAtRisk
        expr: max by (job) (multiraft_groups_at_risk) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} groups are one failure from losing quorum"
          description: "Restart the unreachable host, or run `multiraft host replace ADDRESS --with NEW`."

      - alert: MultiraftUnderReplicated
        expr: max by (job) (multiraft_groups_under_replicated) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} groups are under-replicated"
          description: "`multiraft status` lists them and any unreachable hosts."

      - alert: MultiraftStopped
        expr: multiraft_groups_stopped > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} groups are stopped on {{ $labels.instance }}"
          description: "`multiraft group ID` shows the cause. Other replicas keep running."

      - alert: MultiraftReplicasDiffer
        expr: multiraft_groups_inconsistent > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The replicas of {{ $value }} groups on {{ $labels.instance }} differ"
          description: "`multiraft check --no-repair` names the groups and keys."

      - alert: MultiraftHostDown
        expr: up{job="multiraft"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"

      - alert: MultiraftDiskFull
        expr: multiraft_disk_full > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} takes no writes: its disk is full"
          description: "Delete keys or other files there, or enlarge the disk. Writes resume automatically."

      - alert: MultiraftDiskFilling
        expr: multiraft_disk_free_bytes < 2^30
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanize1024 }}B left"
          description: "With less than 128 MiB the host takes no writes."

      - alert: MultiraftStorageStalled
        expr: multiraft_storage_stalled > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The storage of {{ $labels.instance }} does not respond"
          description: "Check its disk, or replace the host."

      - alert: MultiraftWrongClock
        expr: max by (job) (multiraft_clock_outliers) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} hosts have a wrong clock"
          description: "`multiraft status` names them. Fix their time synchronization."

      - alert: MultiraftSlowDisk
        expr: histogram_quantile(0.99, rate(multiraft_sync_seconds_bucket[5m])) > 0.2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "p99 log sync latency is {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: "Every write waits for the log's disk. Use a dedicated one."

      - alert: MultiraftCertificateExpires
        expr: multiraft_certificate_expiry_seconds < 14 * 86400
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.setting }} of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Replace the file. The host reloads it without a restart."

      - alert: MultiraftFilesUsedUp
        expr: process_open_fds{job="multiraft"} / process_max_fds > 0.8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is near its open-file limit"
          description: "Raise the limit (`ulimit -n`, LimitNOFILE), or look for leaked connections."
