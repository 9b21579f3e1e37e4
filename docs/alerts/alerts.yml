# Alert rules for Prometheus. The annotation `action` says what to do.
#
# The labels `job`, `namespace` and `cluster` together identify a kv cluster; the last two may be absent. Every aggregation must
# keep all three, or a healthy cluster hides another's outage. docs/observing.md has a scrape configuration.
groups:
  - name: kv
    rules:
      # In a job with another name, a target counts as a node if it reported kv's metrics within the last day.
      - alert: KvNodeDown
        expr: >-
          up{job="kv"} == 0
          or (up == 0 and on (job, namespace, cluster, instance) last_over_time(kv_ready[1d]))
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not responding"
          action: "Restart the node. A cluster of three keeps serving with one node down, but not with two."
      # A target that vanishes from service discovery has no `up` series, so KvNodeDown misses it.
      # This alert resolves a day after the last report, so silence it for a day when you remove a cluster or change its labels.
      - alert: KvClusterMissing
        expr: >-
          group by (job, namespace, cluster) (last_over_time(kv_ready[1d]))
          unless group by (job, namespace, cluster) (kv_ready)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "No node of the cluster reports metrics"
          action: "Check that the nodes or pods exist, and that Prometheus lists them as targets. If you removed or relabelled the cluster on purpose, silence this for a day."
      - alert: KvNodeNotReady
        expr: kv_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not ready for traffic"
          action: "Open http://{{ $labels.instance }}/ready to see which replica is not ready, and why."
      - alert: KvReplicaNotReady
        expr: kv_replica_unready == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is not ready: its replica of shard {{ $labels.shard }} {{ $labels.reason }}"
          action: "Run `kv doctor`, and check that a majority of that shard's replicas are up and reach each other."
      - alert: KvShardWithoutLeader
        expr: max by (job, namespace, cluster, shard) (kv_shard_leads) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Shard {{ $labels.shard }} has no leader"
          action: "Bring back the nodes that are down, and check the network between the others: a majority of the shard's replicas must reach each other."
      # In a large cluster, all replicas of a shard can vanish while other nodes still report.
      - alert: KvShardsMissing
        expr: >-
          max by (job, namespace, cluster) (kv_cluster_shards)
          - count by (job, namespace, cluster) (group by (job, namespace, cluster, shard) (kv_shard_leads)) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} shards have no replica that reports metrics"
          action: "Run `kv status`. Bring back the nodes that are down, and check that Prometheus scrapes every node."
      # The nodes stay ready meanwhile, so that the restore reaches them behind a load balancer.
      - alert: KvClosedByRestore
        expr: max by (job, namespace, cluster) (kv_restore_closed_shards) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "The cluster is closed for a restore and is not serving any keys"
          action: "If `kv restore` is still running, wait for it. Otherwise run the same command again, or `kv restore --cancel`."
      - alert: KvNoFailureTolerated
        expr: max by (job, namespace, cluster) (kv_cluster_node_failures_tolerated) == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The failure of one more node would make a shard unavailable"
          action: "Run `kv status`. Bring unresponsive nodes back or replace them, or add nodes until there are three."
      - alert: KvZoneLossNotTolerated
        expr: >-
          max by (job, namespace, cluster) (kv_cluster_zone_failures_tolerated) == 0
          and max by (job, namespace, cluster) (kv_cluster_zones) > 1
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "The loss of one zone would make a shard unavailable"
          action: "Run `kv status`. The cluster needs running nodes with free space in three zones. It then spreads its replicas automatically."
      - alert: KvReplicasMissing
        expr: min by (job, namespace, cluster) (kv_cluster_shards_missing_replicas and kv_ready == 1) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} shards have fewer live replicas than they should"
          action: "Run `kv node list` to see what the repair is waiting for. Often it needs an additional node."
      - alert: KvShardDisputed
        expr: kv_shard_disputed == 1
        labels: { severity: critical }
        annotations:
          summary: "Replicas of shard {{ $labels.shard }} have diverged"
          action: "Bring up the shard's other nodes. The shard resumes serving when a majority of its replicas agree on one state."
      - alert: KvStateReplaced
        expr: increase(kv_shard_states_replaced_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} had an incorrect state for shard {{ $labels.shard }} and replaced it with the correct one"
          action: "Test that machine's memory and disk, and replace it if this happens again."
      - alert: KvReplicaOutOfService
        expr: kv_shard_live == 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The replica of shard {{ $labels.shard }} on {{ $labels.instance }} is out of service"
          action: "Run `kv status` to see why. Restarting the node may bring the replica back."
      - alert: KvFollowerBehind
        expr: kv_shard_follower_lag > 10000
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Node {{ $labels.node }} is {{ $value }} entries behind in shard {{ $labels.shard }}"
          action: "Check whether that node is running, and whether its disk or its network is slow."
      - alert: KvDiskFull
        expr: kv_disk_full == 1
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is rejecting puts: its disk is full, except for the space reserved for compaction"
          action: "Delete keys, free other space or enlarge the disk. Do not delete files in the data directory."
      # Puts end while the room for a merge is still free. The `or` is for nodes of releases that keep no such room.
      - alert: KvDiskFillsUp
        expr: (clamp_min(kv_disk_free_bytes - kv_disk_merge_bytes, 0) or kv_disk_free_bytes) / kv_disk_size_bytes < 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk free, excluding the space reserved for compaction"
          action: "Delete keys, free other space or enlarge the disk before the node starts rejecting puts."
      - alert: KvLogStalled
        expr: kv_log_stalled == 1
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "The disk that holds the write-ahead log on {{ $labels.instance }} is not responding"
          action: "Check the kernel log for disk errors, and replace the disk if it hangs. The node has transferred its leaderships to other nodes."
      - alert: KvWritesStalled
        expr: kv_writes_stalled == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is rejecting writes until shard {{ $labels.shard }} takes a checkpoint; cause: {{ $labels.cause }}"
          action: "Run `kv doctor`. Bring back that shard's replicas that are down. If none is, write less or raise the memory budget."
      - alert: KvFilesLost
        expr: increase(kv_files_lost_total[1h]) > 0 or kv_files_missing > 0
        labels: { severity: critical }
        annotations:
          summary: "Another program has deleted, replaced or truncated data files on {{ $labels.instance }}"
          action: "Keep the node running, and run `kv doctor`. Exclude the data directory from clean-up jobs and log rotation."
      - alert: KvSyncsSlow
        expr: histogram_quantile(0.99, sum by (job, namespace, cluster, instance, le) (rate(kv_log_sync_seconds_bucket[5m]))) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 fsync latency on {{ $labels.instance }} is {{ $value | humanizeDuration }}"
          action: "Find out what else is writing to that disk, or use a faster disk. Every write waits for an fsync."
      - alert: KvNodeSlow
        expr: kv_node_slow == 1 unless ignoring (reason) kv_node_distant == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is slow and leads no shard; cause: {{ $labels.reason }}"
          action: "Disk: look for other users of the disk, or an IOPS limit. Delay: look for a CPU limit, or a slow network link."
      # A node in a crash loop misses many scrapes.
      - alert: KvRestartsFrequent
        expr: >-
          last_over_time(kv_recent_disruptions{kind="restart"}[5m]) > 0
          and ignoring (cause) sum without (cause) (last_over_time(kv_recent_disruptions[5m])) >= 4
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps restarting; cause: {{ $labels.cause }}"
          action: "Killed: check the kernel log for out-of-memory kills, and check the watchdog. Failed: `kv doctor` shows the error. Stopped: check the liveness probe."
      - alert: KvElectionsFrequent
        expr: >-
          kv_recent_disruptions{kind="election"} > 0
          and ignoring (cause) sum without (cause) (kv_recent_disruptions) >= 4
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} keeps replacing leaders that are {{ $labels.cause }}"
          action: "`kv doctor` names the leader. Silent: look for pauses, CPU starvation, or packet loss. Disconnected: look for crashes."
      - alert: KvConnectionsBreak
        expr: >-
          kv_recent_disruptions{kind="broken_connection"} > 0
          and ignoring (cause) sum without (cause) (kv_recent_disruptions) >= 4
        labels: { severity: warning }
        annotations:
          summary: "Connections from {{ $labels.instance }} to running peers keep breaking; cause: {{ $labels.cause }}"
          action: "`kv doctor` names the peer. Closed: look for a proxy that resets connections. Silent: look for a firewall that drops them, or packet loss."
      - alert: KvWritesSlow
        expr: histogram_quantile(0.99, sum by (job, namespace, cluster, le) (rate(kv_request_seconds_bucket{method=~"put|delete|put_with_ttl|renew|increment|transact|execute",outcome="ok"}[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The p99 write latency is {{ $value | humanizeDuration }}"
          action: "Compare kv_log_sync_seconds (disks), kv_turn_seconds (CPU) and kv_inbox_events (load) across the nodes: the one that stands out is the cause."
      # Requests past their user's limit count on neither side. Each `or` is for nodes of releases that do not count them.
      - alert: KvRequestsFail
        expr: >-
          sum by (job, namespace, cluster, kind) (
            rate(kv_requests_failed_total{kind="Overloaded"}[5m]) - ignoring (kind) group_left rate(kv_requests_limited_total[5m])
            or rate(kv_requests_failed_total{kind!~"Conflict|HistoryLost|Invalid|NotOwner|StaleEpoch"}[5m]))
          / on (job, namespace, cluster) group_left sum by (job, namespace, cluster) (
            rate(kv_requests_total[5m]) - rate(kv_requests_limited_total[5m]) or rate(kv_requests_total[5m])) > 0.01
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value | humanizePercentage }} of requests are failing with {{ $labels.kind }}"
          action: "Overloaded: slow clients down, or give the nodes more CPU or faster disks. NoQuorum or Timeout: look for nodes that are down or partitioned. DiskFull: free up disk space. Corrupt or Internal: read the nodes' logs."
      - alert: KvFilesRunOut
        expr: >-
          (process_open_fds{job="kv"} or (process_open_fds and on (job, namespace, cluster, instance) kv_ready))
          / process_max_fds > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is using {{ $value | humanizePercentage }} of its open file limit"
          action: "Raise the limit (LimitNOFILE= in systemd, ulimit -n in a shell) and restart the node."
      - alert: KvVersionsDiffer
        expr: count by (job, namespace, cluster) (count by (job, namespace, cluster, version, commit) (kv_build_info)) > 1
        for: 1d
        labels: { severity: info }
        annotations:
          summary: "Nodes have been running {{ $value }} different builds for a day"
          action: "Finish the upgrade: `sum by (instance, version, commit) (kv_build_info)` shows which node runs what."
      - alert: KvBackupOld
        expr: max by (job, namespace, cluster) (kv_cluster_backup_age_seconds) > 26 * 3600
        labels: { severity: warning }
        annotations:
          summary: "The last backup is {{ $value | humanizeDuration }} old"
          action: "Read the output of the timer that runs `kv backup`, or run it by hand."
      # Backups count as frequent if, within the last day, the newest was under two minutes old in 12 of 15 minutes.
      - alert: KvFrequentBackupsStopped
        expr: >-
          max by (job, namespace, cluster) (kv_cluster_backup_age_seconds) > 300
          and max_over_time(count_over_time((0 < max by (job, namespace, cluster) (kv_cluster_backup_age_seconds) < 120)[15m:1m])[26h:5m]) >= 12
        labels: { severity: warning }
        annotations:
          summary: "Frequent backups have stopped: the last backup is {{ $value | humanizeDuration }} old"
          action: "Read the output of `kv backup --every`. If you have stopped it on purpose, silence this for 27 hours."
      - alert: KvNoBackup
        expr: max by (job, namespace, cluster) (kv_cluster_backup_age_seconds) == 0
        for: 26h
        labels: { severity: warning }
        annotations:
          summary: "The cluster has never been backed up"
          action: "Run `kv backup` from a timer. Remove this rule if the data does not need backups."
      # The series of a topic move with its leaders, and may be absent for two minutes then.
      - alert: KvTopicFillsUp
        expr: max by (job, namespace, cluster, topic) (last_over_time(kv_topic_fill_ratio[5m])) > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The topic {{ $labels.topic }} is at {{ $value | humanizePercentage }} of the limit at which it rejects messages"
          action: "Run `kv topic show`. Add consumers, remove groups that nobody uses, or raise the limits with `kv topic change`."
      - alert: KvTopicBacklogOld
        expr: max by (job, namespace, cluster, topic) (last_over_time(kv_topic_backlog_age_seconds[5m])) > 3600
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "A message in the topic {{ $labels.topic }} has been waiting for {{ $value | humanizeDuration }}"
          action: "`kv topic show` names the group that is behind. Start its consumers, or remove it."
      - alert: KvTopicDeadMessages
        expr: max by (job, namespace, cluster, topic) (last_over_time(kv_topic_dead_messages[5m])) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Messages in the topic {{ $labels.topic }} have exhausted their delivery attempts"
          action: "Read them with `kv topic dead`. Fix the consumer and run `kv topic retry`, or run `kv topic discard`."
      - alert: KvCertificateExpires
        expr: kv_certificate_days_left < 14
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in less than 14 days"
          action: "Run `kv-server certificates` again, and copy the files. If you already did, check the node's log to see why it can't use them."
      - alert: KvAuthorityExpires
        expr: kv_authority_days_left < 14
        labels: { severity: warning }
        annotations:
          summary: "A certificate authority that {{ $labels.instance }} trusts expires in less than 14 days"
          action: "Replace the authority as described in docs/security.md, or remove it from --tls-ca if it is no longer used."
      - alert: KvAuditLinesLost
        expr: increase(kv_audit_lines_lost_total[10m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is dropping audit log lines"
          action: "Free up space on the audit log's disk, or audit fewer events with --audit."
