# Alerting rules for Prometheus, on metrics of quorate (docs/metrics.md) and of etcd. docs/monitoring.md has a table of them, and what the
# labels `cluster` and `instance` must be.
#
# critical: someone must get up. warning: this week.
#
# An alert about a whole cluster exists once; its summary lists the servers with a query. `ALERTS` has the alerts that are pending or firing:
# `unless … ALERTS` drops an alert whose cause another one names.
groups:
  - name: quorate
    rules:
      # Servers that had metrics within the last three days (a weekend), and are unhealthy now or have no metrics any more.
      - record: quorate:server_down
        expr: last_over_time(quorate_etcd_healthy[3d]) unless quorate_etcd_healthy == 1

      - alert: QuorateClusterDown
        expr: |
          count by (cluster) (quorate:server_down)
            unless on (cluster) quorate_etcd_healthy == 1
            unless on (cluster) quorate_etcd_alarm == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            Clients cannot write to
            {{ range $i, $server := query (printf "quorate:server_down{cluster=%q}" $labels.cluster) | sortByLabel "instance" -}}
            {{ if $i }}, {{ end }}{{ $server.Labels.instance }}{{ end }}.
          description: >-
            The cluster has no healthy server (down: {{ $value }}): it has no quorum or no leader, or etcd does not run. Start the
            servers that are stopped. On each that runs, see what is wrong: quorate status
          runbook: docs/disaster-recovery.md#the-quorum-is-lost

      # One or two voters never tolerate a failure.
      - alert: QuorateNoFailureTolerated
        expr: |
          max by (cluster) (quorate_cluster_voters) > 2
            and on (cluster) max by (cluster) (quorate_cluster_failures_tolerated) == 0
            and on (cluster) quorate_etcd_healthy == 1
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: >-
            No other server may fail while these are down:
            {{ range $i, $server := query (printf "quorate:server_down{cluster=%q}" $labels.cluster) | sortByLabel "instance" -}}
            {{ if $i }}, {{ end }}{{ $server.Labels.instance }}{{ else }}unknown{{ end }}.
          description: >-
            If one more of the {{ $value }} voters fails, clients cannot write. Start the servers that are down. On another server, see why
            they are unreachable: quorate member list
          runbook: docs/disaster-recovery.md#one-server-is-lost

      # A server that was removed from the cluster is not down: the others are all members.
      - alert: QuorateServerDown
        expr: |
          quorate:server_down
            and on (cluster) max by (cluster) (quorate_cluster_members) > count by (cluster) (quorate_etcd_healthy == 1)
            unless on (cluster) ALERTS{alertname="QuorateNoFailureTolerated"}
            unless on (cluster, instance) ALERTS{alertname="QuorateDiskAlmostFull", severity="critical"}
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is down or unhealthy."
          description: >-
            It has been unhealthy, or without metrics, for 10 minutes. The other servers serve clients. On {{ $labels.instance }}, see what
            is wrong: quorate status
          runbook: docs/disaster-recovery.md#one-server-is-lost

      # quorate renews certificates when a third of their life is left, which is 121 days: this one was not renewed.
      - alert: QuorateCertificateExpires
        expr: min by (cluster, instance) (quorate_certificate_days_left) < 30 >= 7
        for: 1h
        labels:
          severity: warning
        annotations: &certificate
          summary: "A certificate of {{ $labels.instance }} expires in {{ $value }} days."
          description: >-
            {{ $value }} days are left, and it was not renewed automatically. See which one it is: quorate certificate check. A restart renews
            all but the CAs: systemctl restart quorate-server. To replace CAs: quorate certificate rotate-ca
          runbook: docs/disaster-recovery.md#certificates-have-expired

      - alert: QuorateCertificateExpires
        expr: min by (cluster, instance) (quorate_certificate_days_left) < 7
        for: 1h
        labels:
          severity: critical
        annotations: *certificate

      - alert: QuorateClientsRefused
        expr: sum by (cluster) (quorate_refused_clients) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "etcd of {{ $labels.cluster }} refuses clients: their certificates have expired."
          description: >-
            See which ones: quorate status. Give them new certificates: quorate certificate client NAME --owner USER
          runbook: docs/clients.md#on-another-machine

      - alert: QuorateDatabaseNearQuota
        expr: |
          etcd_mvcc_db_total_size_in_bytes / etcd_server_quota_backend_bytes >= 0.9
            unless on (cluster) quorate_etcd_alarm{alarm="NOSPACE"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "The database of {{ $labels.instance }} is near its quota."
          description: >-
            It has reached {{ $value | humanizePercentage }} of the quota; at 100% etcd refuses writes. See what uses the space:
            quorate space. Then reclaim it: quorate space --free
          runbook: docs/disaster-recovery.md#database-full

      - alert: QuorateDatabaseFull
        expr: |
          max by (cluster) (quorate_etcd_db_size_bytes)
            and on (cluster) quorate_etcd_alarm{alarm="NOSPACE"} == 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: >-
            The database is full, and clients cannot write to
            {{ range $i, $server := query (printf "quorate:server_down{cluster=%q}" $labels.cluster) | sortByLabel "instance" -}}
            {{ if $i }}, {{ end }}{{ $server.Labels.instance }}{{ end }}.
          description: >-
            etcd has raised the alarm NOSPACE: the database has {{ $value | humanize1024 }}B, which is its quota. On one server, for
            all: quorate space --free
          runbook: docs/disaster-recovery.md#database-full

      # While it lasts, requests are refused. quorate disarms it when the member with the wrong data was replaced.
      - alert: QuorateDataDiffers
        expr: max by (cluster) (quorate_etcd_alarm{alarm="CORRUPT"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The members of the cluster differ in their data, and clients are refused."
          description: >-
            etcd has raised the alarm CORRUPT. On one server, see which member has another hash: quorate etcdctl endpoint hashkv --cluster
          runbook: docs/disaster-recovery.md#members-differ-in-their-data

      - alert: QuorateCopiesDiffer
        expr: max by (cluster) (quorate_copies_differ) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Servers on a shared database serve different data."
          description: >-
            Their local copies have different hashes at the same revision. On any server, see which ones differ: quorate status
          runbook: docs/datastore-recovery.md#copies-differ

      # Two failures in a row: no good snapshot for two intervals, whatever the schedule is.
      - alert: QuorateSnapshotsFail
        expr: quorate_etcd_snapshot_consecutive_failures >= 2
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Snapshots fail on {{ $labels.instance }}."
          description: "The last {{ $value }} failed. Take one by hand, which prints the reason: quorate etcd-snapshot save"
          runbook: docs/disaster-recovery.md#snapshots-or-uploads-fail

      # Two intervals of the default schedule, 12 h. Change it together with etcd-snapshot-schedule-cron.
      - alert: QuorateSnapshotOld
        expr: |
          time() - quorate_etcd_snapshot_last_good_time_seconds > 2 * 12 * 3600
            unless on (cluster, instance) quorate_etcd_snapshot_consecutive_failures >= 2
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no recent snapshot."
          description: >-
            The newest good one is {{ $value | humanizeDuration }} old. Take one: quorate etcd-snapshot save. When the next is due:
            quorate status
          runbook: docs/disaster-recovery.md#snapshots-or-uploads-fail

      # The eighth attempt is made about an hour after the first.
      - alert: QuorateUploadsFail
        expr: quorate_etcd_snapshot_upload_consecutive_failures >= 8
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot upload snapshots to S3."
          description: "{{ $value }} attempts failed; they go on. Find out why: quorate etcd-snapshot s3-check"
          runbook: docs/disaster-recovery.md#snapshots-or-uploads-fail

      - alert: QuorateDiskAlmostFull
        expr: quorate_disk_free_bytes{disk="data"} < 0.1 * quorate_disk_size_bytes >= 256 * 1024 * 1024
        for: 10m
        labels:
          severity: warning
        annotations: &disk
          summary: "The disk of the data on {{ $labels.instance }} is almost full."
          description: >-
            {{ $value | humanize1024 }}B are free; below 16 MiB the server is unhealthy. See which snapshots can go:
            quorate etcd-snapshot prune --name etcd-snapshot --keep-last 3 --dry-run
          runbook: docs/disaster-recovery.md#disk-full-or-read-only

      - alert: QuorateDiskAlmostFull
        expr: quorate_disk_free_bytes{disk="data"} < 256 * 1024 * 1024
        for: 1m
        labels:
          severity: critical
        annotations: *disk

      - alert: QuorateDiskSlow
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[10m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The disk of {{ $labels.instance }} is slow."
          description: >-
            1 of 100 fsyncs takes longer than {{ $value | humanizeDuration }}, and each write waits for one. Measure it again:
            quorate doctor
          runbook: docs/disaster-recovery.md#slow-cluster-leader-changes

      # The clock that differs from all others is the wrong one. Of two servers, both are reported.
      - alert: QuorateClockOffset
        expr: min by (cluster, node) (abs(quorate_cluster_server_clock_offset_seconds)) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "The clock of {{ $labels.node }} is wrong."
          description: >-
            It differs by {{ $value | humanizeDuration }} from those of the other servers. Synchronize it (timedatectl), then check:
            quorate status
          runbook: docs/disaster-recovery.md#slow-cluster-leader-changes

      - alert: QuorateLeaderChanges
        expr: |
          max by (cluster) (increase(quorate_cluster_leader_changes_total[1h])) >= 5
            unless on (cluster) ALERTS{alertname="QuorateDiskSlow"}
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: >-
            The leader changes often; now it is
            {{ range query (printf "etcd_server_is_leader{cluster=%q} == 1" $labels.cluster) }}{{ .Labels.instance }}{{ end }}.
          description: >-
            {{ printf "%.0f" $value }} changes within an hour; each interrupts writes. See round trips and problems of the servers:
            quorate status
          runbook: docs/disaster-recovery.md#slow-cluster-leader-changes
