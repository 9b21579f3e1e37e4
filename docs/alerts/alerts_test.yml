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
      - { eval_time: 5m, alertname: KvNodeDown, exp_alerts: [ { exp_labels: { severity: critical, job: kv, instance: 'a:7301' }, exp_annotations: { summary: "a:7301 does not answer", action: "Start the node again. While one of three is away the cluster goes on; with a second one it stops." } } ] }
      - { eval_time: 2m, alertname: KvShardWithoutLeader, exp_alerts: [] }
      - { eval_time: 6m, alertname: KvShardWithoutLeader, exp_alerts: [ { exp_labels: { severity: critical, job: kv, shard: "3" }, exp_annotations: { summary: "Nobody leads shard 3", action: "Bring back the nodes that are down, and check the network between the others: a majority of the shard's replicas must reach each other." } } ] }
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
