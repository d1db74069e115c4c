# Checks which alerts in docs/alerts.yml fire, and how many of each. Run `promtool test rules tests/alerts.test.yml`.
rule_files:
  - ../docs/alerts.yml
evaluation_interval: 15s
tests:
  - name: a healthy node, and another program's target that is down
    interval: 15s
    input_series:
      - { series: 'up{job="db", instance="a"}', values: 1x160 }
      - { series: 'up{job="web", instance="w"}', values: 0x160 }
      - { series: 'floe_shards_led{job="db", instance="a"}', values: 4x160 }
      - { series: 'floe_shards_without_leader{job="db", instance="a"}', values: 0x160 }
      - { series: 'floe_replicas_standing{job="db", instance="a"}', values: 0x160 }
      - { series: 'floe_disk_full{job="db", instance="a"}', values: 0x160 }
      - { series: 'floe_oldest_lock_age_seconds{job="db", instance="a"}', values: 1x160 }
      - { series: 'floe_elections_total{job="db", instance="a"}', values: 0+1x160 }
      - { series: 'floe_hand_overs_total{job="db", instance="a"}', values: 0+1x160 }
      - { series: 'floe_cluster_under_replicated_shards{job="db", instance="a"}', values: 0x160 }
      - { series: 'floe_meta_shard_heard{job="db", instance="a"}', values: 1x160 }
      - { series: 'floe_tls_certificate_expiry_timestamp_seconds{job="db", instance="a"}', values: 31536000x160 }
      - { series: 'floe_tls_ca_expires_soon{job="db", instance="a"}', values: 0x160 }
      - { series: 'floe_tls_files_unusable{job="db", instance="a"}', values: 0x160 }
      - { series: 'floe_cluster_nodes{job="db", instance="a", state="up"}', values: 3x160 }
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 40m

  - name: one node goes down after a minute
    interval: 15s
    input_series:
      - { series: 'up{job="db", instance="a"}', values: 1x80 }
      - { series: 'floe_shards_led{job="db", instance="a"}', values: 4x80 }
      - { series: 'up{job="db", instance="b"}', values: 1x3 0x76 }
      - { series: 'floe_shards_led{job="db", instance="b"}', values: 4x3 stale }
    promql_expr_test:
      - expr: *firing
        eval_time: 90s
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="FloeNodeDown"}', value: 1 }
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - { labels: '{alertname="FloeNodeDown"}', value: 1 }

  - name: a disk hangs for a while
    interval: 15s
    input_series:
      - { series: 'floe_shards_led{job="db", instance="a"}', values: 4x80 }
      - { series: 'floe_health_problem{job="db", instance="a", kind="disk_full"}', values: 0x80 }
      - { series: 'floe_health_problem{job="db", instance="a", kind="disk_hung"}', values: 0x3 1x15 0x60 }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="FloeNodeUnhealthy"}', value: 1 }
      - expr: *firing
        eval_time: 10m

  - name: all nodes go down
    interval: 15s
    input_series:
      - { series: 'up{job="db", instance="a"}', values: 1x3 0x20 }
      - { series: 'floe_shards_led{job="db", instance="a"}', values: 4x3 stale }
      - { series: 'up{job="db", instance="b"}', values: 1x3 0x20 }
      - { series: 'floe_shards_led{job="db", instance="b"}', values: 4x3 stale }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="FloeClusterDown"}', value: 1 }
          - { labels: '{alertname="FloeNodeDown"}', value: 2 }

  - name: a node has never been up
    interval: 15s
    input_series:
      - { series: 'floe_shards_led{job="db", instance="a"}', values: 4x20 }
      - { series: 'up{job="floe", instance="b"}', values: 0x20 }
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="FloeNodeDown"}', value: 1 }

  - name: a node that is not a scrape target is silent, and then dead
    interval: 15s
    input_series:
      - { series: 'floe_shards_led{job="db", instance="a"}', values: 4x40 }
      - { series: 'floe_cluster_nodes{job="db", instance="a", state="silent"}', values: 1x11 0x28 }
      - { series: 'floe_cluster_nodes{job="db", instance="a", state="dead"}', values: 0x11 1x28 }
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - { labels: '{alertname="FloeNodeSilent"}', value: 1 }

  - name: a node with every other fault
    interval: 15s
    input_series:
      - { series: 'floe_shards_led{job="db", instance="a"}', values: 4x160 }
      - { series: 'floe_shards_without_leader{job="db", instance="a"}', values: 1x160 }
      - { series: 'floe_replicas_standing{job="db", instance="a"}', values: 1x160 }
      - { series: 'floe_disk_full{job="db", instance="a"}', values: 1x160 }
      - { series: 'floe_oldest_lock_age_seconds{job="db", instance="a"}', values: 60x160 }
      - { series: 'floe_elections_total{job="db", instance="a"}', values: 0+1x160 }
      - { series: 'floe_hand_overs_total{job="db", instance="a"}', values: 0x160 }
      - { series: 'floe_cluster_under_replicated_shards{job="db", instance="a"}', values: 1x160 }
      - { series: 'floe_meta_shard_heard{job="db", instance="a"}', values: 0x160 }
      - { series: 'floe_tls_certificate_expiry_timestamp_seconds{job="db", instance="a"}', values: 86400x160 }
      - { series: 'floe_tls_ca_expires_soon{job="db", instance="a"}', values: 1x160 }
      - { series: 'floe_tls_files_unusable{job="db", instance="a"}', values: 1x160 }
    promql_expr_test:
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - { labels: '{alertname="FloeShardWithoutLeader"}', value: 1 }
          - { labels: '{alertname="FloeReplicaStanding"}', value: 1 }
          - { labels: '{alertname="FloeDiskFull"}', value: 1 }
          - { labels: '{alertname="FloeLeadersLost"}', value: 1 }
          - { labels: '{alertname="FloeKeyStaysLocked"}', value: 1 }
          - { labels: '{alertname="FloeUnderReplicated"}', value: 1 }
          - { labels: '{alertname="FloeMetaShardUnheard"}', value: 1 }
          - { labels: '{alertname="FloeCertificateExpires"}', value: 1 }
          - { labels: '{alertname="FloeCaExpires"}', value: 1 }
          - { labels: '{alertname="FloeTlsFilesUnusable"}', value: 1 }

  - name: compactions keep failing on one node, and have failed once on another
    interval: 15s
    input_series:
      - { series: 'floe_store_merges_failed_total{job="db", instance="a"}', values: 0+1x40 }
      - { series: 'floe_store_merges_failed_total{job="db", instance="b"}', values: 0x20 1x20 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="FloeMergesFail"})
        eval_time: 10m
        exp_samples:
          - { labels: '{instance="a"}', value: 1 }

  - name: a repair is reported for an hour, even if it ended before the first scrape of a process
    interval: 1m
    input_series:
      - { series: 'floe_replicas_repaired_total{instance="healthy"}', values: 0x200 }
      - { series: 'floe_turns_total{instance="healthy"}', values: 0+100x99 0+100x100 }
      - { series: 'floe_replicas_repaired_total{instance="long ago"}', values: 1x200 }
      - { series: 'floe_turns_total{instance="long ago"}', values: 0+100x200 }
      - { series: 'floe_replicas_repaired_total{instance="running"}', values: 0x99 1x100 }
      - { series: 'floe_replicas_repaired_total{instance="new"}', values: _x100 1x100 }
      - { series: 'floe_replicas_repaired_total{instance="restarted"}', values: 1x200 }
      - { series: 'floe_turns_total{instance="restarted"}', values: 0+100x99 0+100x100 }
    promql_expr_test:
      - expr: &repaired count by (instance) (ALERTS{alertname="FloeReplicaRepaired"})
        eval_time: 110m
        exp_samples:
          - { labels: '{instance="running"}', value: 1 }
          - { labels: '{instance="new"}', value: 1 }
          - { labels: '{instance="restarted"}', value: 1 }
      - expr: *repaired
        eval_time: 170m
