# Alerts for Prometheus: name this file under `rule_files`. `floe status` and a node's `/health` say more about each.
groups:
  - name: floe
    rules:
      # A node that is down serves no metric, so the other alerts can't fire for it. A target counts as a node if its job
      # is named floe, or if it has served Floe's metrics within a day.
      - alert: FloeNodeDown
        expr: up{job="floe"} == 0 or (up == 0 and on (job, instance) last_over_time(floe_shards_led[1d]))
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} doesn't answer"
      - alert: FloeClusterDown
        expr: absent(floe_shards_led)
        for: 1m
        annotations:
          summary: "No node of Floe serves metrics"
      # Also for a node that is no target any more.
      - alert: FloeNodeSilent
        expr: sum by (job, instance) (floe_cluster_nodes{state=~"silent|dead"}) > 0
        for: 5m
        annotations:
          summary: "{{ $value }} nodes don't report to the cluster of {{ $labels.instance }}; `floe status` names them"
      - alert: FloeShardWithoutLeader
        expr: floe_shards_without_leader > 0
        for: 30s
        annotations:
          summary: "{{ $labels.instance }} knows no leader of {{ $value }} shards: are most of their replicas down or cut off?"
      - alert: FloeReplicaStanding
        expr: floe_replicas_standing > 0
        for: 1m
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} apply nothing"
      - alert: FloeDiskFull
        expr: floe_disk_full > 0
        annotations:
          summary: "{{ $labels.instance }} takes in no writes, or only deletes, until its disk has free space"
      - alert: FloeLeadersLost
        expr: floe_elections_total - floe_hand_overs_total > floe_elections_total offset 1m - floe_hand_overs_total offset 1m
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has begun elections in every one of five minutes: leaders aren't heard in time"
      - alert: FloeKeyStaysLocked
        expr: floe_oldest_lock_age_seconds > 30
        annotations:
          summary: "A key on {{ $labels.instance }} stays locked; `floe status` names the shard that it waits for"
      - alert: FloeUnderReplicated
        expr: floe_cluster_under_replicated_shards > 0
        for: 30m
        annotations:
          summary: "{{ $value }} shards have too few voters; `floe status` says what holds their repair up"
      # Corruption is often found at startup and repaired before the first scrape, so the counter is never seen to rise.
      # A counter above zero therefore also counts if the node is new to Prometheus, or has restarted within the hour.
      - alert: FloeReplicaRepaired
        expr: >-
          increase(floe_replicas_repaired_total[1h]) > 0
          or (floe_replicas_repaired_total > 0 unless last_over_time(floe_replicas_repaired_total[10m] offset 1h))
          or (floe_replicas_repaired_total > 0 and resets(floe_turns_total[1h]) > 0)
        annotations:
          summary: "{{ $labels.instance }} has replaced a damaged replica: check its disk"
      - alert: FloeMergesFail
        expr: increase(floe_store_merges_failed_total[15m]) > 3
        annotations:
          summary: "{{ $labels.instance }} can't merge its tables; its log says why"
      - alert: FloeReplicasDiffer
        expr: floe_replicas_differing > 0
        annotations:
          summary: "Replicas on {{ $labels.instance }} have other rows than their peers; `floe status` names them"
      - alert: FloeMetaShardUnheard
        expr: floe_meta_shard_heard == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} gets no answer from the meta shard, which repairs and moves replicas"
      - alert: FloeExpiryOverdue
        expr: floe_ttl_overdue_seconds > 600
        for: 5m
        annotations:
          summary: "Expired rows have stayed for over ten minutes; `floe ttl` names their range"
      - alert: FloeWatchesLoseChanges
        expr: rate(floe_watch_gaps_total[5m]) > 0
        for: 30m
        annotations:
          summary: "Consumers on {{ $labels.instance }} don't keep up: speed them up, or raise watch.buffer_bytes"
      - alert: FloeCertificateExpires
        expr: floe_tls_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days: renew it"
      - alert: FloeCaExpires
        expr: floe_tls_ca_expires_soon > 0
        annotations:
          summary: "The CA of {{ $labels.instance }} is in the last tenth of its lifetime: replace it"
      - alert: FloeTlsFilesUnusable
        expr: floe_tls_files_unusable > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} can't use its new files for TLS; `floe status` says why"
