# promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="kv",instance="a:7301"}', values: '1 0x20' }
      - { series: 'kv_shard_leads{job="kv",instance="a:7301",shard="3"}', values: '0x20' }
      - { series: 'kv_shard_leads{job="kv",instance="b:7301",shard="3"}', values: '1 1 1 0x17' }
      - { series: 'kv_shard_leads{job="kv",instance="b:7301",shard="4"}', values: '1x20' }
      - { series: 'kv_shard_states_replaced_total{job="kv",instance="a:7301",shard="3"}', values: '0x10 1x10' }
      - { series: 'kv_disk_free_bytes{job="kv",instance="a:7301"}', values: '10x20' }
      - { series: 'kv_disk_size_bytes{job="kv",instance="a:7301"}', values: '100x20' }
      - { series: 'kv_requests_total{job="kv",instance="a:7301"}', values: '0+600x20' }
      - { series: 'kv_requests_failed_total{job="kv",instance="a:7301",kind="Overloaded"}', values: '0+60x20' }
      - { series: 'kv_requests_failed_total{job="kv",instance="a:7301",kind="Conflict"}', values: '0+60x20' }
      - { series: 'kv_request_seconds_bucket{job="kv",instance="a:7301",method="put",outcome="ok",le="0.5"}', values: '0x20' }
      - { series: 'kv_request_seconds_bucket{job="kv",instance="a:7301",method="put",outcome="ok",le="1"}', values: '0+600x20' }
      - { series: 'kv_request_seconds_bucket{job="kv",instance="a:7301",method="put",outcome="ok",le="+Inf"}', values: '0+600x20' }
      - { series: 'kv_certificate_days_left{job="kv",instance="a:7301"}', values: '13x20' }
      - { series: 'kv_files_lost_total{job="kv",instance="a:7301"}', values: '0x10 2x10' }
      - { series: 'kv_audit_lines_lost_total{job="kv",instance="a:7301"}', values: '0+1x20' }
    alert_rule_test:
      - { eval_time: 5m, alertname: KvNodeDown, exp_alerts: [ { exp_labels: { severity: critical, job: kv, instance: 'a:7301' }, exp_annotations: { summary: "a:7301 is not responding", action: "Restart the node. A cluster of three keeps serving with one node down, but not with two." } } ] }
      - { eval_time: 2m, alertname: KvShardWithoutLeader, exp_alerts: [] }
      - { eval_time: 6m, alertname: KvShardWithoutLeader, exp_alerts: [ { exp_labels: { severity: critical, job: kv, shard: "3" }, exp_annotations: { summary: "Shard 3 has no leader", action: "Bring back the nodes that are down, and check the network between the others: a majority of the shard's replicas must reach each other." } } ] }
      - { eval_time: 8m, alertname: KvStateReplaced, exp_alerts: [] }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="KvNodeDown"}', value: 1 }
          - { labels: '{alertname="KvShardWithoutLeader"}', value: 1 }
          - { labels: '{alertname="KvStateReplaced"}', value: 1 }
          - { labels: '{alertname="KvDiskFillsUp"}', value: 1 }
          - { labels: '{alertname="KvRequestsFail"}', value: 1 }
          - { labels: '{alertname="KvWritesSlow"}', value: 1 }
          - { labels: '{alertname="KvCertificateExpires"}', value: 1 }
          - { labels: '{alertname="KvAuditLinesLost"}', value: 1 }
          - { labels: '{alertname="KvFilesLost"}', value: 1 }
  # A user at its limit, and one node that is cut off from a healthy cluster.
  - interval: 1m
    input_series:
      - { series: 'kv_requests_total{job="kv",instance="a:7301"}', values: '0+600x40' }
      - { series: 'kv_requests_failed_total{job="kv",instance="a:7301",kind="Overloaded"}', values: '0+300x40' }
      - { series: 'kv_requests_limited_total{job="kv",instance="a:7301"}', values: '0+300x40' }
      - { series: 'kv_ready{job="kv",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_node_failures_tolerated{job="kv",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_zone_failures_tolerated{job="kv",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_zones{job="kv",instance="a:7301"}', values: '3x40' }
      - { series: 'kv_cluster_shards_missing_replicas{job="kv",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_ready{job="kv",instance="b:7301"}', values: '1x40' }
      - { series: 'kv_cluster_node_failures_tolerated{job="kv",instance="b:7301"}', values: '0x40' }
      - { series: 'kv_cluster_zone_failures_tolerated{job="kv",instance="b:7301"}', values: '0x40' }
      - { series: 'kv_cluster_zones{job="kv",instance="b:7301"}', values: '3x40' }
      - { series: 'kv_cluster_shards_missing_replicas{job="kv",instance="b:7301"}', values: '13x40' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 35m
        exp_samples: []
  # A flood past a user's limit hides no overload. Two zones.
  - interval: 1m
    input_series:
      - { series: 'kv_requests_total{job="kv",instance="a:7301"}', values: '0+60000x40' }
      - { series: 'kv_requests_failed_total{job="kv",instance="a:7301",kind="Overloaded"}', values: '0+59460x40' }
      - { series: 'kv_requests_limited_total{job="kv",instance="a:7301"}', values: '0+59400x40' }
      - { series: 'kv_ready{job="kv",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_node_failures_tolerated{job="kv",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_zone_failures_tolerated{job="kv",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_zones{job="kv",instance="a:7301"}', values: '2x40' }
      - { series: 'kv_cluster_shards_missing_replicas{job="kv",instance="a:7301"}', values: '0x40' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="KvRequestsFail"}', value: 1 }
          - { labels: '{alertname="KvZoneLossNotTolerated"}', value: 1 }
  # A single node, with slow transactions.
  - interval: 1m
    input_series:
      - { series: 'kv_request_seconds_bucket{job="kv",instance="a:7301",method="transact",outcome="ok",le="0.5"}', values: '0x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",instance="a:7301",method="transact",outcome="ok",le="1"}', values: '0+600x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",instance="a:7301",method="transact",outcome="ok",le="+Inf"}', values: '0+600x40' }
      - { series: 'kv_ready{job="kv",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_node_failures_tolerated{job="kv",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_zone_failures_tolerated{job="kv",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_zones{job="kv",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_shards_missing_replicas{job="kv",instance="a:7301"}', values: '13x40' }
      - { series: 'kv_authority_days_left{job="kv",instance="a:7301"}', values: '13x40' }
      - { series: 'kv_cluster_backup_age_seconds{job="kv",instance="a:7301"}', values: '93000+60x40' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="KvWritesSlow"}', value: 1 }
          - { labels: '{alertname="KvNoFailureTolerated"}', value: 1 }
          - { labels: '{alertname="KvReplicasMissing"}', value: 1 }
          - { labels: '{alertname="KvAuthorityExpires"}', value: 1 }
          - { labels: '{alertname="KvBackupOld"}', value: 1 }
  # Only frequent backups that have stopped are missed within minutes.
  - interval: 1m
    input_series:
      - { series: 'kv_cluster_backup_age_seconds{job="stopped",instance="a:7301"}', values: '8x25 68+60x14' }
      - { series: 'kv_cluster_backup_age_seconds{job="stopped",instance="b:7301"}', values: '0x40' }
      - { series: 'kv_cluster_backup_age_seconds{job="running",instance="a:7301"}', values: '8x40' }
      - { series: 'kv_cluster_backup_age_seconds{job="hourly",instance="a:7301"}', values: '0x20 8+60x19' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, job)
        eval_time: 31m
        exp_samples:
          - { labels: '{alertname="KvFrequentBackupsStopped",job="stopped"}', value: 1 }
  # A stuck queue whose leader changes, and a healthy topic with old messages.
  - interval: 1m
    input_series:
      - { series: 'kv_topic_fill_ratio{job="kv",instance="a:7301",topic="jobs"}', values: '0.9x15 stale' }
      - { series: 'kv_topic_fill_ratio{job="kv",instance="b:7301",topic="jobs"}', values: '_x18 0.9x2' }
      - { series: 'kv_topic_backlog_age_seconds{job="kv",instance="a:7301",topic="jobs"}', values: '3500+60x15 stale' }
      - { series: 'kv_topic_dead_messages{job="kv",instance="a:7301",topic="jobs"}', values: '1x15 stale' }
      - { series: 'kv_topic_fill_ratio{job="kv",instance="a:7301",topic="log"}', values: '0.7x20' }
      - { series: 'kv_topic_oldest_age_seconds{job="kv",instance="a:7301",topic="log"}', values: '90000x20' }
      - { series: 'kv_topic_backlog_age_seconds{job="kv",instance="a:7301",topic="log"}', values: '5x20' }
      - { series: 'kv_topic_dead_messages{job="kv",instance="a:7301",topic="log"}', values: '1x15 0x4' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, topic)
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="KvTopicFillsUp",topic="jobs"}', value: 1 }
          - { labels: '{alertname="KvTopicBacklogOld",topic="jobs"}', value: 1 }
          - { labels: '{alertname="KvTopicDeadMessages",topic="jobs"}', value: 1 }
  # A cluster without any backup.
  - interval: 1m
    input_series:
      - { series: 'kv_cluster_backup_age_seconds{job="kv",instance="a:7301"}', values: '0x1600' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing",alertname=~".*Backup.*"}) by (alertname)
        eval_time: 25h
      - expr: count(ALERTS{alertstate="firing",alertname=~".*Backup.*"}) by (alertname)
        eval_time: 26h5m
        exp_samples:
          - { labels: '{alertname="KvNoBackup"}', value: 1 }
  # A restore that was interrupted, and is cancelled after ten minutes. The leader changes meanwhile.
  - interval: 1m
    input_series:
      - { series: 'kv_ready{job="kv",instance="a:7301"}', values: '1x15' }
      - { series: 'kv_restore_closed_shards{job="kv",instance="a:7301"}', values: '13x3 0x11' }
      - { series: 'kv_restore_closed_shards{job="kv",instance="b:7301"}', values: '0x3 13x6 0x4' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 4m
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="KvClosedByRestore"}', value: 1 }
      - expr: count(ALERTS{alertstate="firing"}) by (alertname)
        eval_time: 12m
  # Two disks with 30 % free. A merge needs two thirds of that on the first.
  - interval: 1m
    input_series:
      - { series: 'kv_disk_size_bytes{job="kv",instance="a:7301"}', values: '100x20' }
      - { series: 'kv_disk_free_bytes{job="kv",instance="a:7301"}', values: '30x20' }
      - { series: 'kv_disk_merge_bytes{job="kv",instance="a:7301"}', values: '20x20' }
      - { series: 'kv_disk_size_bytes{job="kv",instance="b:7301"}', values: '100x20' }
      - { series: 'kv_disk_free_bytes{job="kv",instance="b:7301"}', values: '30x20' }
      - { series: 'kv_disk_merge_bytes{job="kv",instance="b:7301"}', values: '5x20' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, instance)
        eval_time: 19m
        exp_samples:
          - { labels: '{alertname="KvDiskFillsUp",instance="a:7301"}', value: 1 }
  # Node a waits for a stuck shard. Node b only had a short burst of writes. Node c stays unready.
  - interval: 1m
    input_series:
      - { series: 'kv_writes_stalled{job="kv",instance="a:7301",cause="wal",shard="3"}', values: '1x10' }
      - { series: 'kv_writes_stalled{job="kv",instance="b:7301",cause="memtables",shard="4"}', values: '_x5 1 stale' }
      - { series: 'kv_replica_unready{job="kv",instance="c:7301",reason="has no known leader",shard="3"}', values: '1x10' }
    alert_rule_test:
      - { eval_time: 6m, alertname: KvWritesStalled, exp_alerts: [ { exp_labels: { severity: critical, job: kv, instance: 'a:7301', cause: wal, shard: "3" }, exp_annotations: { summary: "a:7301 is rejecting writes until shard 3 takes a checkpoint; cause: wal", action: "Run `kv doctor`. Bring back that shard's replicas that are down. If none is, write less or raise the memory budget." } } ] }
      - { eval_time: 6m, alertname: KvReplicaNotReady, exp_alerts: [ { exp_labels: { severity: warning, job: kv, instance: 'c:7301', reason: has no known leader, shard: "3" }, exp_annotations: { summary: "c:7301 is not ready: its replica of shard 3 has no known leader", action: "Run `kv doctor`, and check that a majority of that shard's replicas are up and reach each other." } } ] }
  # Node a is slow and unstable. Node b is far away, and has had a few disruptions. Node c is down between two crashes.
  - interval: 1m
    input_series:
      - { series: 'kv_node_slow{job="kv",instance="a:7301",reason="delay"}', values: '1x10' }
      - { series: 'kv_node_distant{job="kv",instance="a:7301"}', values: '0x10' }
      - { series: 'kv_recent_disruptions{job="kv",instance="a:7301",kind="election",cause="silent"}', values: '3x10' }
      - { series: 'kv_recent_disruptions{job="kv",instance="a:7301",kind="election",cause="disconnected"}', values: '1x10' }
      - { series: 'kv_recent_disruptions{job="kv",instance="a:7301",kind="broken_connection",cause="closed"}', values: '4x10' }
      - { series: 'kv_recent_disruptions{job="kv",instance="a:7301",kind="broken_connection",cause="silent"}', values: '0x10' }
      - { series: 'kv_node_slow{job="kv",instance="b:7301",reason="delay"}', values: '1x10' }
      - { series: 'kv_node_distant{job="kv",instance="b:7301"}', values: '1x10' }
      - { series: 'kv_recent_disruptions{job="kv",instance="b:7301",kind="election",cause="silent"}', values: '3x10' }
      - { series: 'kv_recent_disruptions{job="kv",instance="b:7301",kind="restart",cause="stopped"}', values: '3x10' }
      - { series: 'kv_recent_disruptions{job="kv",instance="c:7301",kind="restart",cause="killed"}', values: '4x6 stale' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, instance)
        eval_time: 9m
        exp_samples:
          - { labels: '{alertname="KvNodeSlow",instance="a:7301"}', value: 1 }
          - { labels: '{alertname="KvElectionsFrequent",instance="a:7301"}', value: 2 }
          - { labels: '{alertname="KvConnectionsBreak",instance="a:7301"}', value: 1 }
          - { labels: '{alertname="KvRestartsFrequent",instance="c:7301"}', value: 1 }
  # A broken cluster shares its job with two healthy, busier ones, which differ from it in `namespace` or `cluster`.
  - interval: 1m
    input_series:
      - { series: 'kv_ready{job="kv",namespace="prod",cluster="east",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_shard_leads{job="kv",namespace="prod",cluster="east",instance="a:7301",shard="1"}', values: '0x40' }
      - { series: 'kv_restore_closed_shards{job="kv",namespace="prod",cluster="east",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_node_failures_tolerated{job="kv",namespace="prod",cluster="east",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_zone_failures_tolerated{job="kv",namespace="prod",cluster="east",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_zones{job="kv",namespace="prod",cluster="east",instance="a:7301"}', values: '3x40' }
      - { series: 'kv_cluster_shards_missing_replicas{job="kv",namespace="prod",cluster="east",instance="a:7301"}', values: '3x40' }
      - { series: 'kv_cluster_backup_age_seconds{job="kv",namespace="prod",cluster="east",instance="a:7301"}', values: '94000x40' }
      - { series: 'kv_requests_total{job="kv",namespace="prod",cluster="east",instance="a:7301"}', values: '0+600x40' }
      - { series: 'kv_requests_failed_total{job="kv",namespace="prod",cluster="east",instance="a:7301",kind="NoQuorum"}', values: '0+600x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="prod",cluster="east",instance="a:7301",method="put",outcome="ok",le="0.5"}', values: '0x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="prod",cluster="east",instance="a:7301",method="put",outcome="ok",le="1"}', values: '0+600x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="prod",cluster="east",instance="a:7301",method="put",outcome="ok",le="+Inf"}', values: '0+600x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="prod",cluster="east",instance="a:7301",le="0.1"}', values: '0x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="prod",cluster="east",instance="a:7301",le="1"}', values: '0+600x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="prod",cluster="east",instance="a:7301",le="+Inf"}', values: '0+600x40' }
      - { series: 'kv_topic_fill_ratio{job="kv",namespace="prod",cluster="east",instance="a:7301",topic="jobs"}', values: '0.9x40' }
      - { series: 'kv_topic_backlog_age_seconds{job="kv",namespace="prod",cluster="east",instance="a:7301",topic="jobs"}', values: '4000x40' }
      - { series: 'kv_topic_dead_messages{job="kv",namespace="prod",cluster="east",instance="a:7301",topic="jobs"}', values: '1x40' }
      - { series: 'kv_ready{job="kv",namespace="staging",cluster="east",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_shard_leads{job="kv",namespace="staging",cluster="east",instance="a:7301",shard="1"}', values: '1x40' }
      - { series: 'kv_restore_closed_shards{job="kv",namespace="staging",cluster="east",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_node_failures_tolerated{job="kv",namespace="staging",cluster="east",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_zone_failures_tolerated{job="kv",namespace="staging",cluster="east",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_zones{job="kv",namespace="staging",cluster="east",instance="a:7301"}', values: '3x40' }
      - { series: 'kv_cluster_shards_missing_replicas{job="kv",namespace="staging",cluster="east",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_backup_age_seconds{job="kv",namespace="staging",cluster="east",instance="a:7301"}', values: '5x40' }
      - { series: 'kv_requests_total{job="kv",namespace="staging",cluster="east",instance="a:7301"}', values: '0+600000x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="staging",cluster="east",instance="a:7301",method="put",outcome="ok",le="0.5"}', values: '0+600000x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="staging",cluster="east",instance="a:7301",method="put",outcome="ok",le="1"}', values: '0+600000x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="staging",cluster="east",instance="a:7301",method="put",outcome="ok",le="+Inf"}', values: '0+600000x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="staging",cluster="east",instance="a:7301",le="0.1"}', values: '0+600000x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="staging",cluster="east",instance="a:7301",le="1"}', values: '0+600000x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="staging",cluster="east",instance="a:7301",le="+Inf"}', values: '0+600000x40' }
      - { series: 'kv_ready{job="kv",namespace="prod",cluster="west",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_shard_leads{job="kv",namespace="prod",cluster="west",instance="a:7301",shard="1"}', values: '1x40' }
      - { series: 'kv_restore_closed_shards{job="kv",namespace="prod",cluster="west",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_node_failures_tolerated{job="kv",namespace="prod",cluster="west",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_zone_failures_tolerated{job="kv",namespace="prod",cluster="west",instance="a:7301"}', values: '1x40' }
      - { series: 'kv_cluster_zones{job="kv",namespace="prod",cluster="west",instance="a:7301"}', values: '3x40' }
      - { series: 'kv_cluster_shards_missing_replicas{job="kv",namespace="prod",cluster="west",instance="a:7301"}', values: '0x40' }
      - { series: 'kv_cluster_backup_age_seconds{job="kv",namespace="prod",cluster="west",instance="a:7301"}', values: '5x40' }
      - { series: 'kv_requests_total{job="kv",namespace="prod",cluster="west",instance="a:7301"}', values: '0+600000x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="prod",cluster="west",instance="a:7301",method="put",outcome="ok",le="0.5"}', values: '0+600000x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="prod",cluster="west",instance="a:7301",method="put",outcome="ok",le="1"}', values: '0+600000x40' }
      - { series: 'kv_request_seconds_bucket{job="kv",namespace="prod",cluster="west",instance="a:7301",method="put",outcome="ok",le="+Inf"}', values: '0+600000x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="prod",cluster="west",instance="a:7301",le="0.1"}', values: '0+600000x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="prod",cluster="west",instance="a:7301",le="1"}', values: '0+600000x40' }
      - { series: 'kv_log_sync_seconds_bucket{job="kv",namespace="prod",cluster="west",instance="a:7301",le="+Inf"}', values: '0+600000x40' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, namespace, cluster)
        eval_time: 35m
        exp_samples:
          - { labels: '{alertname="KvShardWithoutLeader",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvClosedByRestore",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvNoFailureTolerated",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvZoneLossNotTolerated",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvReplicasMissing",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvBackupOld",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvRequestsFail",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvWritesSlow",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvSyncsSlow",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvTopicFillsUp",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvTopicBacklogOld",namespace="prod",cluster="east"}', value: 1 }
          - { labels: '{alertname="KvTopicDeadMessages",namespace="prod",cluster="east"}', value: 1 }
  # Different builds in different clusters are no unfinished upgrade, and one cluster's backups don't count for another.
  - interval: 5m
    input_series:
      - { series: 'kv_build_info{job="kv",namespace="prod",instance="a:7301",version="1",commit="a"}', values: '1x320' }
      - { series: 'kv_build_info{job="kv",namespace="staging",instance="b:7301",version="2",commit="b"}', values: '1x320' }
      - { series: 'kv_cluster_backup_age_seconds{job="kv",namespace="prod",instance="a:7301"}', values: '0x320' }
      - { series: 'kv_cluster_backup_age_seconds{job="kv",namespace="staging",instance="b:7301"}', values: '600x320' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, namespace)
        eval_time: 26h5m
        exp_samples:
          - { labels: '{alertname="KvNoBackup",namespace="prod"}', value: 1 }
  # Frequent backups stop beside a cluster with hourly ones.
  - interval: 1m
    input_series:
      - { series: 'kv_cluster_backup_age_seconds{job="kv",namespace="prod",instance="a:7301"}', values: '8x25 68+60x14' }
      - { series: 'kv_cluster_backup_age_seconds{job="kv",namespace="staging",instance="b:7301"}', values: '600+60x40' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, namespace)
        eval_time: 31m
        exp_samples:
          - { labels: '{alertname="KvFrequentBackupsStopped",namespace="prod"}', value: 1 }
  # All targets of two clusters vanish, and one cluster comes back. In a third, a pod only gets a new address.
  - interval: 1m
    input_series:
      - { series: 'kv_ready{job="kv",namespace="prod",instance="a:7301"}', values: '1x10 stale' }
      - { series: 'kv_ready{job="orders",instance="b:7301"}', values: '1x10 stale _x9 1x50' }
      - { series: 'kv_ready{job="kv",namespace="staging",instance="c:7301"}', values: '1x10 stale' }
      - { series: 'kv_ready{job="kv",namespace="staging",instance="d:7301"}', values: '_x12 1x60' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, job, namespace)
        eval_time: 12m
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, job, namespace)
        eval_time: 14m
        exp_samples:
          - { labels: '{alertname="KvClusterMissing",job="kv",namespace="prod"}', value: 1 }
          - { labels: '{alertname="KvClusterMissing",job="orders"}', value: 1 }
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, job, namespace)
        eval_time: 1h
        exp_samples:
          - { labels: '{alertname="KvClusterMissing",job="kv",namespace="prod"}', value: 1 }
  # The only node that reports shard 1 vanishes.
  - interval: 1m
    input_series:
      - { series: 'kv_cluster_shards{job="kv",namespace="prod",instance="a:7301"}', values: '2x20' }
      - { series: 'kv_shard_leads{job="kv",namespace="prod",instance="a:7301",shard="0"}', values: '1x20' }
      - { series: 'kv_shard_leads{job="kv",namespace="prod",instance="b:7301",shard="1"}', values: '1x10 stale' }
      - { series: 'kv_shard_leads{job="kv",namespace="staging",instance="c:7301",shard="1"}', values: '1x20' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, namespace)
        eval_time: 10m
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, namespace)
        eval_time: 14m
        exp_samples:
          - { labels: '{alertname="KvShardsMissing",namespace="prod"}', value: 1 }
  # A job with another name, which also scrapes other programs.
  - interval: 1m
    input_series:
      - { series: 'up{job="pods",instance="a:7301"}', values: '1x5 0x15' }
      - { series: 'kv_ready{job="pods",instance="a:7301"}', values: '1x5 stale' }
      - { series: 'kv_ready{job="pods",instance="b:7301",member="1"}', values: '1x20' }
      - { series: 'kv_ready{job="pods",instance="b:7301",member="2"}', values: '1x20' }
      - { series: 'process_open_fds{job="pods",instance="b:7301"}', values: '90x20' }
      - { series: 'process_max_fds{job="pods",instance="b:7301"}', values: '100x20' }
      - { series: 'up{job="pods",instance="web:80"}', values: '0x20' }
      - { series: 'process_open_fds{job="pods",instance="db:80"}', values: '90x20' }
      - { series: 'process_max_fds{job="pods",instance="db:80"}', values: '100x20' }
    promql_expr_test:
      - expr: count(ALERTS{alertstate="firing"}) by (alertname, instance)
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="KvNodeDown",instance="a:7301"}', value: 1 }
          - { labels: '{alertname="KvFilesRunOut",instance="b:7301"}', value: 1 }
