# Alerts for Prometheus: name this file under `rule_files`. `floe status` and a node's `/health` say more about each.
groups:
  - name: floe
    rules:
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
          summary: "{{ $labels.instance }} takes in no writes, or only deletes, until its disk has room"
      - alert: FloeLeadersLost
        expr: floe_elections_total - floe_hand_overs_total > floe_elections_total offset 1m - floe_hand_overs_total offset 1m
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} has begun elections in every one of five minutes: leaders aren't heard in time"
      - alert: FloeUnderReplicated
        expr: floe_cluster_under_replicated_shards > 0
        for: 30m
        annotations:
          summary: "{{ $value }} shards have too few voters; `floe status` says what holds their repair up"
      - alert: FloeMetaShardUnheard
        expr: floe_meta_shard_heard == 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} gets no answer from the meta shard, which repairs and moves replicas"
      - alert: FloeCertificateExpires
        expr: floe_tls_certificate_expiry_timestamp_seconds - time() < 14 * 24 * 3600
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires within 14 days: renew it"
      - alert: FloeTlsFilesUnusable
        expr: floe_tls_files_unusable > 0
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} can't use its new files for TLS; `floe status` says why"
