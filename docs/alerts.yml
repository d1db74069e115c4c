# Prometheus alerting rules for Floe. Add this file to `rule_files` in the Prometheus configuration.
# When an alert fires, `floe status` and the node's `/health` endpoint have the details.
groups:
  - name: floe
    rules:
      # A node that is down exports no metrics, so the other alerts cannot fire for it. A target counts as a Floe node
      # if its job is named "floe", or if it has exported Floe's metrics within the last day.
      - alert: FloeNodeDown
        expr: up{job="floe"} == 0 or (up == 0 and on (job, instance) last_over_time(floe_shards_led[1d]))
        for: 1m
        annotations:
          summary: "Node {{ $labels.instance }} is down or cannot be scraped"
      - alert: FloeClusterDown
        expr: absent(floe_shards_led)
        for: 1m
        annotations:
          summary: "No Floe node is exporting metrics"
      # This uses the cluster's own view, so it also covers nodes that are no longer scrape targets.
      - alert: FloeNodeSilent
        expr: sum by (job, instance) (floe_cluster_nodes{state=~"silent|dead"}) > 0
        for: 5m
        annotations:
          summary: "{{ $value }} nodes in the cluster of {{ $labels.instance }} have stopped reporting; `floe status` lists them"
      - alert: FloeNodeUnhealthy
        expr: floe_health_problem > 0
        for: 1m
        annotations:
          summary: "Node {{ $labels.instance }} is unhealthy ({{ $labels.kind }}); its /health endpoint has the details"
      - alert: FloeShardWithoutLeader
        expr: floe_shards_without_leader > 0
        for: 30s
        annotations:
          summary: "{{ $value }} shards on {{ $labels.instance }} have no known leader; check whether a majority of their replicas is down or unreachable"
      - alert: FloeReplicaStanding
        expr: floe_replicas_standing > 0
        for: 1m
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} are stalled and not applying committed entries"
      - alert: FloeDiskFull
        expr: floe_disk_full > 0
        annotations:
          summary: "The disk of {{ $labels.instance }} is full; the node accepts only deletes, or no writes at all, until space is freed"
      # Planned leadership transfers also count as elections, so they are subtracted.
      - alert: FloeLeadersLost
        expr: floe_elections_total - floe_hand_overs_total > floe_elections_total offset 1m - floe_hand_overs_total offset 1m
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has started elections in each of the last five minutes; heartbeats from leaders are not arriving in time"
      - alert: FloeKeyStaysLocked
        expr: floe_oldest_lock_age_seconds > 30
        annotations:
          summary: "A key on {{ $labels.instance }} has been locked for over 30 seconds; `floe status` shows which shard it is waiting for"
      - alert: FloeUnderReplicated
        expr: floe_cluster_under_replicated_shards > 0
        for: 30m
        annotations:
          summary: "{{ $value }} shards have too few voters; `floe status` shows what is blocking their repair"
      # Corruption is often found at startup and repaired before the first scrape, so the counter is never seen to rise.
      # A counter above zero therefore also counts if the node is new to Prometheus, or has restarted within the hour.
      - alert: FloeReplicaRepaired
        expr: >-
          increase(floe_replicas_repaired_total[1h]) > 0
          or (floe_replicas_repaired_total > 0 unless last_over_time(floe_replicas_repaired_total[10m] offset 1h))
          or (floe_replicas_repaired_total > 0 and resets(floe_turns_total[1h]) > 0)
        annotations:
          summary: "{{ $labels.instance }} has replaced a corrupt replica; check its disk"
      - alert: FloeMergesFail
        expr: increase(floe_store_merges_failed_total[15m]) > 3
        annotations:
          summary: "Compactions keep failing on {{ $labels.instance }}; see its log output for the cause"
      - alert: FloeReplicasDiffer
        expr: floe_replicas_differing > 0
        annotations:
          summary: "Replicas on {{ $labels.instance }} have diverged from their peers; `floe status` lists them"
      - alert: FloeMetaShardUnheard
        expr: floe_meta_shard_heard == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} gets no response from the meta shard, which is needed to replace and move replicas"
      - alert: FloeExpiryOverdue
        expr: floe_ttl_overdue_seconds > 600
        for: 5m
        annotations:
          summary: "Expired rows have been waiting for deletion for over ten minutes; `floe ttl` shows their range"
      - alert: FloeWatchesLoseChanges
        expr: rate(floe_watch_gaps_total[5m]) > 0
        for: 30m
        annotations:
          summary: "Watches on {{ $labels.instance }} are falling behind and missing changes; speed up their consumers, or raise watch.buffer_bytes"
      - alert: FloeCertificateExpires
        expr: floe_tls_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days; renew it"
      - alert: FloeCaExpires
        expr: floe_tls_ca_expires_soon > 0
        annotations:
          summary: "The CA of {{ $labels.instance }} is in the last tenth of its lifetime; replace it"
      - alert: FloeTlsFilesUnusable
        expr: floe_tls_files_unusable > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} cannot use its new TLS files and keeps the previous ones; `floe status` shows why"
