# Alerting rules for Prometheus. Each alert links to its entry in the runbook.
groups:
  - name: starling
    rules:
      - alert: StarlingDataLost
        expr: max by (job) (starling_data_lost_partitions) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: every replica of {{ $value }} partitions has lost its disk"
          description: "Restore a backup, then run: starling cluster acknowledge-loss"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#data-lost

      # A job counts as a cluster if it had Starling's metrics within the last day. This works even if service discovery
      # drops the dead targets. The ALERTS term keeps the alert firing after that day, for as long as the job has targets.
      - alert: StarlingClusterDown
        expr: >
          (max by (job) (max_over_time(starling_build_info[1d]))
          or max by (job) (ALERTS{alertname="StarlingClusterDown"} and on (job) up))
          unless on (job) starling_build_info
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: Prometheus cannot scrape any node"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#node-down

      - alert: StarlingQuorumAtRisk
        expr: >
          min by (job) (starling_copies_fewest < starling_copies_wanted
          and starling_copies_fewest - 1 <= floor(starling_copies_wanted / 2))
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: if one more node fails, some keys will have no quorum"
          description: "Some keys have only {{ $value }} reachable replicas. Start the nodes that are down."
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#requests-refused

      # Only failures of the cluster count, not the mistakes of clients. Health checks also respond with 503,
      # and a forwarded admin request with 502, but they are not client requests.
      - alert: StarlingRequestsFail
        expr: >
          label_replace(sum by (job) (rate(starling_http_requests_total{code=~"5..", route!~"/livez|/readyz|/ok-to-stop|/node/"}[5m]))
          / sum by (job) (rate(starling_http_requests_total{route!~"/livez|/readyz|/ok-to-stop|/node/"}[5m])), "protocol", "HTTP", "", "") > 0.01
          or label_replace(sum by (job) (rate(starling_redis_failures_total[5m]))
          / sum by (job) (rate(starling_redis_commands_total[5m])), "protocol", "Redis", "", "") > 0.01
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: {{ humanizePercentage $value }} of {{ $labels.protocol }} requests are failing"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#requests-fail

      - alert: StarlingNodeDown
        expr: max by (job, member) (starling_member_unreached) == 1 or absent(starling_build_info)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.member }}{{ . }} is down or unreachable from other nodes{{ else }}Prometheus cannot scrape any node{{ end }}"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#node-down

      # The values 1 to 3 are store states in which a node rejects writes. 4 means that it is catching up after a data loss.
      - alert: StarlingNodeImpaired
        expr: starling_store_state > 0 or starling_standing_fallen * 4 > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} {{ if eq $value 4.0 }}has been catching up for a long time{{ else }}is rejecting writes{{ end }}"
          runbook_url: "https://github.com/starling-kv/starling/blob/main/docs/runbook.md#\
            {{ if eq $value 1.0 }}disk-full{{ else if eq $value 2.0 }}disk-failed\
            {{ else if eq $value 3.0 }}open-files{{ else }}catching-up{{ end }}"

      # The label "problem" names the runbook's entry. A few slow commands on an idle node do not count.
      # After a start, a node becomes the home of each partition at its first use, so only changes that go on for an hour count.
      - alert: StarlingRedisDegraded
        expr: >
          label_replace(histogram_quantile(0.99, sum by (job, instance, le) (rate(starling_redis_command_seconds_bucket{kind!="other"}[5m]))) > 0.5
          and sum by (job, instance) (rate(starling_redis_command_seconds_count{kind!="other"}[5m])) > 1, "problem", "slow-requests", "", "")
          or label_replace(starling_redis_connections / starling_redis_connections_limit > 0.9, "problem", "redis-connections", "", "")
          or label_replace(increase(starling_coordinator_home_terms_total[5m]) > 0
          and on (job, instance) increase(starling_coordinator_home_terms_total[1h] offset 1h) > 0
          and on (job, instance) starling_redis_connections, "problem", "home-changes", "", "")
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: {{ if eq $labels.problem \"slow-requests\" }}1% of Redis commands take more than half a second\
            {{ else if eq $labels.problem \"redis-connections\" }}{{ humanizePercentage $value }} of the Redis connections are in use\
            {{ else }}the homes of linearizable keys keep changing{{ end }}"
          runbook_url: "https://github.com/starling-kv/starling/blob/main/docs/runbook.md#{{ $labels.problem }}"

      # Replicas are expected to differ while a node is down, so this alert is silent then. StarlingNodeDown covers that case.
      - alert: StarlingReplicasDiffer
        expr: >
          (max by (job, target) (starling_hints_oldest_seconds) > 3600 or max by (job) (starling_antientropy_oldest_clean_seconds) > 3600)
          unless on (job) max by (job) (starling_member_unreached) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ with $labels.target }}{{ . }} has been missing writes{{ else }}anti-entropy has not found the replicas equal{{ end }}
            for {{ humanizeDuration $value }}"
          runbook_url: "https://github.com/starling-kv/starling/blob/main/docs/runbook.md#\
            {{ if $labels.target }}hints{{ else }}replicas-differ{{ end }}"

      - alert: StarlingDeletesWait
        expr: max by (job) (starling_reap_blocked_seconds) > 2 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: garbage collection of deletes has been blocked for {{ humanizeDuration $value }}"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#deletes-wait

      - alert: StarlingDiskFills
        expr: >
          starling_store_free_bytes < 2 * starling_store_least_free_bytes
          or predict_linear(starling_store_free_bytes[6h], 86400) < starling_store_least_free_bytes
          and starling_store_free_bytes offset 3h > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will reject writes within a day, because its disk is filling up"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#disk-full

      - alert: StarlingQuotaFills
        expr: max by (job, bucket) (starling_bucket_used_bytes / starling_bucket_quota_bytes) >= 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "bucket {{ $labels.bucket }} holds {{ humanizePercentage $value }} of its quota"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#quota

      - alert: StarlingCertificateEnds
        expr: starling_certificate_end_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate \
            {{ if lt $value 0.0 }}has expired{{ else }}expires in {{ humanizeDuration $value }}{{ end }}"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#certificate

      - alert: StarlingTokenExpires
        expr: max by (job) (starling_access_tokens_expiring) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "access tokens in use that expire within two weeks: {{ $value }}"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#token-expires

      - alert: StarlingClockOff
        expr: abs(starling_clock_off_seconds) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the clock is {{ humanizeDuration $value }} off"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#clocks

      - alert: StarlingBackupOld
        expr: >
          time() - (max by (job) (starling_backup_timestamp_seconds) or 0 * max by (job) (starling_build_info)) > 2 * 86400
          or 0 * (max by (job) (starling_backup_timestamp_seconds and starling_backup_whole == 0)
          == max by (job) (starling_backup_timestamp_seconds))
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ if eq $value 0.0 }}the last backup may be incomplete, because a node was down\
            {{ else if gt $value 1e9 }}no backup has been taken yet{{ else }}the last backup is {{ humanizeDuration $value }} old{{ end }}"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#backup

      # The nodes remember the last restore point forever. The upper limit ends the alert for a follower that was retired.
      - alert: StarlingRestorePointOld
        expr: time() - max by (job) (starling_backup_point_timestamp_seconds) > 180 < 2 * 86400
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the last restore point is {{ humanizeDuration $value }} old"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#restore-point

      - alert: StarlingStandbyLag
        expr: max by (job) (starling_standby_lag_seconds) > 180
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the standby is {{ humanizeDuration $value }} behind its primary"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#standby

      - alert: StarlingLinkLag
        # A paused link has no lag until the next write.
        expr: max by (job, bucket, peer) (starling_link_lag_seconds > 60 or starling_link_blocked == 1)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            {{ $labels.job }}: the link of {{ $labels.bucket }} to {{ $labels.peer }}
            {{ if gt $value 60.0 }}lags by {{ humanizeDuration $value }}{{ else }}is paused or blocked{{ end }}
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#link

      - alert: StarlingManySiblings
        expr: sum by (job) (increase(starling_coordinator_many_siblings_total[15m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: keys have many siblings, because clients write without a causal context"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#siblings
