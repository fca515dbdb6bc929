# Rules for Prometheus. Each alert links to its row of the runbook.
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
          summary: "{{ $labels.job }}: with one more node down, keys have no quorum"
          description: "Of some keys {{ $value }} owners are in reach. Start the nodes that are down."
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#requests-refused

      - alert: StarlingNodeDown
        expr: max by (job, member) (starling_member_unreached) == 1 or absent(starling_build_info)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ with $labels.member }}{{ . }} is down, or not reached by others{{ else }}No node answers Prometheus{{ end }}"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#node-down

      # 1 to 3 are states of the store, in which it takes no writes; 4 is a disk that readers do not count.
      - alert: StarlingNodeImpaired
        expr: starling_store_state > 0 or starling_standing_fallen * 4 > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} {{ if eq $value 4.0 }}has been catching up for long{{ else }}takes no writes{{ end }}"
          runbook_url: "https://github.com/starling-kv/starling/blob/main/docs/runbook.md#\
            {{ if eq $value 1.0 }}disk-full{{ else if eq $value 2.0 }}disk-failed\
            {{ else if eq $value 3.0 }}open-files{{ else }}catching-up{{ end }}"

      # While a node is down, replicas differ, and StarlingNodeDown says so.
      - alert: StarlingReplicasDiffer
        expr: >
          (max by (job, target) (starling_hints_oldest_seconds) > 3600 or max by (job) (starling_antientropy_oldest_clean_seconds) > 3600)
          unless on (job) max by (job) (starling_member_unreached) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ with $labels.target }}{{ . }} lacks writes{{ else }}replicas were not found equal{{ end }}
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
          summary: "{{ $labels.instance }} will refuse writes within a day: its disk fills"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#disk-full

      - alert: StarlingCertificateEnds
        expr: starling_certificate_end_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }}: the certificate \
            {{ if lt $value 0.0 }}has ended{{ else }}ends in {{ humanizeDuration $value }}{{ end }}"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#certificate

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
          summary: "{{ $labels.job }}: {{ if eq $value 0.0 }}the last backup lacks what a node had that was away\
            {{ else if gt $value 1e9 }}no backup was ever made{{ else }}the last backup is {{ humanizeDuration $value }} old{{ end }}"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#backup

      - alert: StarlingManySiblings
        expr: sum by (job) (increase(starling_coordinator_many_siblings_total[15m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: clients write without the context of what they read"
          runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#siblings
