# Tests when each alert fires and when it stays silent. Run with: promtool test rules deploy/alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 5m

tests:
  - name: StarlingDataLost, from the first sample until it is acknowledged
    interval: 1m
    input_series:
      - {series: 'starling_data_lost_partitions{job="kv", instance="n1"}', values: '0+0x9 12+0x20 0+0x20'}
      - {series: 'starling_data_lost_partitions{job="kv", instance="n2"}', values: '0+0x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: StarlingDataLost, exp_alerts: []}
      - eval_time: 10m
        alertname: StarlingDataLost
        exp_alerts:
          - exp_labels: {job: kv, severity: critical}
            exp_annotations:
              summary: 'kv: every replica of 12 partitions has lost its disk'
              description: 'Restore a backup, then run: starling cluster acknowledge-loss'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#data-lost
      - {eval_time: 35m, alertname: StarlingDataLost, exp_alerts: []}
  - name: StarlingClusterDown, one of two clusters dies for two days and returns
    interval: 5m
    input_series:
      - {series: 'up{job="shop", instance="a"}', values: '1+0x2 0+0x576 1+0x10'}
      - {series: 'starling_build_info{job="shop", instance="a"}', values: '1+0x2 stale _x576 1+0x10'}
      - {series: 'up{job="staging", instance="b"}', values: '1+0x600'}
      - {series: 'starling_build_info{job="staging", instance="b"}', values: '1+0x600'}
    alert_rule_test:
      - {eval_time: 10m, alertname: StarlingClusterDown, exp_alerts: []}
      - eval_time: 20m
        alertname: StarlingClusterDown
        exp_alerts:
          - exp_labels: {job: shop, severity: critical}
            exp_annotations:
              summary: 'shop: Prometheus cannot scrape any node'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#node-down
      - eval_time: 47h
        alertname: StarlingClusterDown
        exp_alerts:
          - exp_labels: {job: shop, severity: critical}
            exp_annotations:
              summary: 'shop: Prometheus cannot scrape any node'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#node-down
      - {eval_time: 49h, alertname: StarlingClusterDown, exp_alerts: []}
  - name: StarlingClusterDown, service discovery drops the targets
    interval: 5m
    input_series:
      - {series: 'up{job="shop", instance="a"}', values: '1+0x2 stale'}
      - {series: 'starling_build_info{job="shop", instance="a"}', values: '1+0x2 stale'}
    alert_rule_test:
      - eval_time: 23h
        alertname: StarlingClusterDown
        exp_alerts:
          - exp_labels: {job: shop, severity: critical}
            exp_annotations:
              summary: 'shop: Prometheus cannot scrape any node'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#node-down
      - {eval_time: 25h, alertname: StarlingClusterDown, exp_alerts: []}
  - name: StarlingClusterDown, silent for one dead node and for jobs of other programs
    interval: 1m
    input_series:
      - {series: 'starling_build_info{job="shop", instance="a"}', values: '1+0x10 stale'}
      - {series: 'starling_build_info{job="shop", instance="b"}', values: '1+0x60'}
      - {series: 'up{job="postgres", instance="c"}', values: '0+0x60'}
    alert_rule_test:
      - {eval_time: 30m, alertname: StarlingClusterDown, exp_alerts: []}
  - name: StarlingQuorumAtRisk, requests-refused
    interval: 1m
    input_series:
      - {series: 'starling_copies_wanted{job="kv", instance="n1"}', values: '3+0x60'}
      - {series: 'starling_copies_fewest{job="kv", instance="n1"}', values: '2+0x60'}
    alert_rule_test:
      - eval_time: 5m
        alertname: StarlingQuorumAtRisk
        exp_alerts:
          - exp_labels: {job: kv, severity: critical}
            exp_annotations:
              summary: 'kv: if one more node fails, some keys will have no quorum'
              description: 'Some keys have only 2 reachable replicas. Start the nodes that are down.'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#requests-refused
  - name: StarlingQuorumAtRisk, silent
    interval: 1m
    input_series:
      - {series: 'starling_copies_wanted{job="kv", instance="n1"}', values: '5+0x60'}
      - {series: 'starling_copies_fewest{job="kv", instance="n1"}', values: '4+0x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: StarlingQuorumAtRisk, exp_alerts: []}
  - name: StarlingNodeDown, node-down
    interval: 1m
    input_series:
      - {series: 'starling_build_info{job="kv", instance="n1"}', values: '1+0x60'}
      - {series: 'starling_member_unreached{job="kv", instance="n1", member="n2"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 5m
        alertname: StarlingNodeDown
        exp_alerts:
          - exp_labels: {job: kv, member: n2, severity: warning}
            exp_annotations:
              summary: 'n2 is down or unreachable from other nodes'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#node-down
  - name: StarlingNodeDown, silent
    interval: 1m
    input_series:
      - {series: 'starling_build_info{job="kv", instance="n1"}', values: '1+0x60'}
      - {series: 'starling_member_unreached{job="kv", instance="n1", member="n2"}', values: '0+0x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: StarlingNodeDown, exp_alerts: []}
  - name: StarlingNodeDown, node-down
    interval: 1m
    input_series:
      - {series: 'up{job="kv", instance="n1"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 5m
        alertname: StarlingNodeDown
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: 'Prometheus cannot scrape any node'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#node-down
  - name: StarlingNodeImpaired, disk-full
    interval: 1m
    input_series:
      - {series: 'starling_store_state{job="kv", instance="n1"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 15m
        alertname: StarlingNodeImpaired
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1 is rejecting writes'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#disk-full
  - name: StarlingNodeImpaired, silent
    interval: 1m
    input_series:
      - {series: 'starling_store_state{job="kv", instance="n1"}', values: '0+0x60'}
      - {series: 'starling_standing_fallen{job="kv", instance="n1"}', values: '0+0x60'}
    alert_rule_test:
      - {eval_time: 15m, alertname: StarlingNodeImpaired, exp_alerts: []}
  - name: StarlingNodeImpaired, disk-failed
    interval: 1m
    input_series:
      - {series: 'starling_store_state{job="kv", instance="n1"}', values: '2+0x60'}
    alert_rule_test:
      - eval_time: 15m
        alertname: StarlingNodeImpaired
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1 is rejecting writes'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#disk-failed
  - name: StarlingNodeImpaired, open-files
    interval: 1m
    input_series:
      - {series: 'starling_store_state{job="kv", instance="n1"}', values: '3+0x60'}
    alert_rule_test:
      - eval_time: 15m
        alertname: StarlingNodeImpaired
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1 is rejecting writes'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#open-files
  - name: StarlingNodeImpaired, catching-up
    interval: 1m
    input_series:
      - {series: 'starling_store_state{job="kv", instance="n1"}', values: '0+0x60'}
      - {series: 'starling_standing_fallen{job="kv", instance="n1"}', values: '1+0x60'}
    alert_rule_test:
      - eval_time: 15m
        alertname: StarlingNodeImpaired
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1 has been catching up for a long time'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#catching-up
  - name: StarlingReplicasDiffer, hints
    interval: 1m
    input_series:
      - {series: 'starling_hints_oldest_seconds{job="kv", instance="n1", target="n2"}', values: '7200+0x60'}
      - {series: 'starling_antientropy_oldest_clean_seconds{job="kv", instance="n1"}', values: '30+0x60'}
      - {series: 'starling_member_unreached{job="kv", instance="n1", member="n2"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: StarlingReplicasDiffer
        exp_alerts:
          - exp_labels: {job: kv, target: n2, severity: warning}
            exp_annotations:
              summary: 'kv: n2 has been missing writes for 2h 0m 0s'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#hints
  - name: StarlingReplicasDiffer, silent
    interval: 1m
    input_series:
      - {series: 'starling_hints_oldest_seconds{job="kv", instance="n1", target="n2"}', values: '7200+0x60'}
      - {series: 'starling_antientropy_oldest_clean_seconds{job="kv", instance="n1"}', values: '7200+0x60'}
      - {series: 'starling_member_unreached{job="kv", instance="n1", member="n2"}', values: '1+0x60'}
    alert_rule_test:
      - {eval_time: 20m, alertname: StarlingReplicasDiffer, exp_alerts: []}
  - name: StarlingReplicasDiffer, replicas-differ
    interval: 1m
    input_series:
      - {series: 'starling_hints_oldest_seconds{job="kv", instance="n1", target="n2"}', values: '0+0x60'}
      - {series: 'starling_antientropy_oldest_clean_seconds{job="kv", instance="n1"}', values: '7200+0x60'}
      - {series: 'starling_member_unreached{job="kv", instance="n1", member="n2"}', values: '0+0x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: StarlingReplicasDiffer
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: 'kv: anti-entropy has not found the replicas equal for 2h 0m 0s'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#replicas-differ
  - name: StarlingReplicasDiffer, silent
    interval: 1m
    input_series:
      - {series: 'starling_hints_oldest_seconds{job="kv", instance="n1", target="n2"}', values: '600+0x60'}
      - {series: 'starling_antientropy_oldest_clean_seconds{job="kv", instance="n1"}', values: '600+0x60'}
      - {series: 'starling_member_unreached{job="kv", instance="n1", member="n2"}', values: '0+0x60'}
    alert_rule_test:
      - {eval_time: 20m, alertname: StarlingReplicasDiffer, exp_alerts: []}
  - name: StarlingDeletesWait, deletes-wait
    interval: 1m
    input_series:
      - {series: 'starling_reap_blocked_seconds{job="kv", instance="n1"}', values: '259200+0x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: StarlingDeletesWait
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: 'kv: garbage collection of deletes has been blocked for 3d 0h 0m 0s'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#deletes-wait
  - name: StarlingDeletesWait, silent during a short outage although the deletes are old
    interval: 1m
    input_series:
      - {series: 'starling_reap_waiting_seconds{job="kv", instance="n1"}', values: '172860+60x60'}
      - {series: 'starling_reap_blocked_seconds{job="kv", instance="n1"}', values: '60+60x60'}
    alert_rule_test:
      - {eval_time: 20m, alertname: StarlingDeletesWait, exp_alerts: []}
  - name: StarlingDiskFills, disk-full
    interval: 1m
    input_series:
      - {series: 'starling_store_free_bytes{job="kv", instance="n1"}', values: '900+0x60'}
      - {series: 'starling_store_least_free_bytes{job="kv", instance="n1"}', values: '500+0x60'}
    alert_rule_test:
      - eval_time: 40m
        alertname: StarlingDiskFills
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1 will reject writes within a day, because its disk is filling up'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#disk-full
  - name: StarlingDiskFills, silent
    interval: 1m
    input_series:
      - {series: 'starling_store_free_bytes{job="kv", instance="n1"}', values: '50000+0x60'}
      - {series: 'starling_store_least_free_bytes{job="kv", instance="n1"}', values: '500+0x60'}
    alert_rule_test:
      - {eval_time: 40m, alertname: StarlingDiskFills, exp_alerts: []}
  - name: StarlingDiskFills, disk-full
    interval: 1m
    input_series:
      - {series: 'starling_store_free_bytes{job="kv", instance="n1"}', values: '50000-50x300'}
      - {series: 'starling_store_least_free_bytes{job="kv", instance="n1"}', values: '500+0x300'}
    alert_rule_test:
      - eval_time: 4h
        alertname: StarlingDiskFills
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1 will reject writes within a day, because its disk is filling up'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#disk-full
  - name: StarlingDiskFills, silent
    interval: 1m
    input_series:
      - {series: 'starling_store_free_bytes{job="kv", instance="n1"}', values: '50000-1x300'}
      - {series: 'starling_store_least_free_bytes{job="kv", instance="n1"}', values: '500+0x300'}
    alert_rule_test:
      - {eval_time: 4h, alertname: StarlingDiskFills, exp_alerts: []}
  - name: StarlingQuotaFills, quota
    interval: 1m
    input_series:
      - {series: 'starling_bucket_used_bytes{job="kv", instance="n1", bucket="uploads"}', values: '950+0x60'}
      - {series: 'starling_bucket_quota_bytes{job="kv", instance="n1", bucket="uploads"}', values: '1000+0x60'}
      - {series: 'starling_bucket_used_bytes{job="kv", instance="n1", bucket="carts"}', values: '800+0x60'}
      - {series: 'starling_bucket_quota_bytes{job="kv", instance="n1", bucket="carts"}', values: '1000+0x60'}
    alert_rule_test:
      - {eval_time: 5m, alertname: StarlingQuotaFills, exp_alerts: []}
      - {eval_time: 40m, alertname: StarlingDiskFills, exp_alerts: []}
      - eval_time: 20m
        alertname: StarlingQuotaFills
        exp_alerts:
          - exp_labels: {job: kv, bucket: uploads, severity: warning}
            exp_annotations:
              summary: 'bucket uploads holds 95% of its quota'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#quota
  - name: StarlingCertificateEnds, certificate
    interval: 1m
    input_series:
      - {series: 'starling_certificate_end_timestamp_seconds{job="kv", instance="n1"}', values: '87600+0x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: StarlingCertificateEnds
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1: the certificate expires in 1d 0h 0m 0s'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#certificate
  - name: StarlingCertificateEnds, silent
    interval: 1m
    input_series:
      - {series: 'starling_certificate_end_timestamp_seconds{job="kv", instance="n1"}', values: '864000+0x60'}
    alert_rule_test:
      - {eval_time: 20m, alertname: StarlingCertificateEnds, exp_alerts: []}
  - name: StarlingCertificateEnds, certificate
    interval: 1m
    input_series:
      - {series: 'starling_certificate_end_timestamp_seconds{job="kv", instance="n1"}', values: '600+0x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: StarlingCertificateEnds
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1: the certificate has expired'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#certificate
  - name: StarlingTokenExpires, token-expires
    interval: 1m
    input_series:
      - {series: 'starling_access_tokens_expiring{job="kv", instance="n1"}', values: '2+0x60'}
      - {series: 'starling_access_tokens_expiring{job="kv", instance="n2"}', values: '2+0x60'}
    alert_rule_test:
      - eval_time: 20m
        alertname: StarlingTokenExpires
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: 'access tokens in use that expire within two weeks: 2'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#token-expires
  - name: StarlingTokenExpires, silent
    interval: 1m
    input_series:
      - {series: 'starling_access_tokens_expiring{job="kv", instance="n1"}', values: '0+0x60'}
    alert_rule_test:
      - {eval_time: 20m, alertname: StarlingTokenExpires, exp_alerts: []}
  - name: StarlingClockOff, clocks
    interval: 1m
    input_series:
      - {series: 'starling_clock_off_seconds{job="kv", instance="n1"}', values: '-120+0x60'}
    alert_rule_test:
      - eval_time: 15m
        alertname: StarlingClockOff
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, severity: warning}
            exp_annotations:
              summary: 'n1: the clock is 2m 0s off'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#clocks
  - name: StarlingClockOff, silent
    interval: 1m
    input_series:
      - {series: 'starling_clock_off_seconds{job="kv", instance="n1"}', values: '0.5+0x60'}
    alert_rule_test:
      - {eval_time: 15m, alertname: StarlingClockOff, exp_alerts: []}
  - name: StarlingBackupOld, backup
    interval: 1m
    input_series:
      - {series: 'starling_backup_timestamp_seconds{job="kv", instance="n1"}', values: '0+0x4600'}
      - {series: 'starling_backup_whole{job="kv", instance="n1"}', values: '1+0x4600'}
      - {series: 'starling_build_info{job="kv", instance="n1"}', values: '1+0x4600'}
    alert_rule_test:
      - eval_time: 75h
        alertname: StarlingBackupOld
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: 'kv: the last backup is 3d 3h 0m 0s old'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#backup
  - name: StarlingBackupOld, silent
    interval: 1m
    input_series:
      - {series: 'starling_backup_timestamp_seconds{job="kv", instance="n1"}', values: '0+60x4600'}
      - {series: 'starling_backup_whole{job="kv", instance="n1"}', values: '1+0x4600'}
      - {series: 'starling_build_info{job="kv", instance="n1"}', values: '1+0x4600'}
    alert_rule_test:
      - {eval_time: 75h, alertname: StarlingBackupOld, exp_alerts: []}
  - name: StarlingBackupOld, backup
    interval: 1m
    input_series:
      - {series: 'starling_backup_timestamp_seconds{job="kv", instance="n1"}', values: '600+0x100'}
      - {series: 'starling_backup_whole{job="kv", instance="n1"}', values: '0+0x100'}
      - {series: 'starling_build_info{job="kv", instance="n1"}', values: '1+0x100'}
    alert_rule_test:
      - eval_time: 90m
        alertname: StarlingBackupOld
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: 'kv: the last backup may be incomplete, because a node was down'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#backup
  - name: StarlingRestorePointOld, the follower stops after ten minutes
    interval: 1m
    input_series:
      - {series: 'starling_backup_point_timestamp_seconds{job="kv", instance="n1"}', values: '0+60x10 600+0x3000'}
      - {series: 'starling_backup_point_timestamp_seconds{job="kv", instance="n2"}', values: '0+0x3000'}
    alert_rule_test:
      - {eval_time: 12m, alertname: StarlingRestorePointOld, exp_alerts: []}
      - eval_time: 20m
        alertname: StarlingRestorePointOld
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: 'kv: the last restore point is 10m 0s old'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#restore-point
      - {eval_time: 49h, alertname: StarlingRestorePointOld, exp_alerts: []}
  - name: StarlingStandbyLag, one node stops advancing
    interval: 1m
    input_series:
      - {series: 'starling_standby_lag_seconds{job="kv", instance="n1"}', values: '0+60x20'}
      - {series: 'starling_standby_lag_seconds{job="kv", instance="n2"}', values: '5+0x20'}
    alert_rule_test:
      - {eval_time: 3m, alertname: StarlingStandbyLag, exp_alerts: []}
      - eval_time: 10m
        alertname: StarlingStandbyLag
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: 'kv: the standby is 10m 0s behind its primary'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#standby
  - name: StarlingLinkLag, one node stops sending while another link has a short outage
    interval: 1m
    input_series:
      - {series: 'starling_link_lag_seconds{job="kv", instance="n1", bucket="carts", peer="east"}', values: '0+60x15 1+0x5'}
      - {series: 'starling_link_lag_seconds{job="kv", instance="n2", bucket="carts", peer="east"}', values: '1+0x20'}
      - {series: 'starling_link_lag_seconds{job="kv", instance="n1", bucket="carts", peer="north"}', values: '1+0x7 60+60x3 1+0x8'}
    alert_rule_test:
      - {eval_time: 5m, alertname: StarlingLinkLag, exp_alerts: []}
      - eval_time: 10m
        alertname: StarlingLinkLag
        exp_alerts:
          - exp_labels: {job: kv, bucket: carts, peer: east, severity: warning}
            exp_annotations:
              summary: 'kv: the link of carts to east lags by 10m 0s'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#link
      - {eval_time: 20m, alertname: StarlingLinkLag, exp_alerts: []}
  - name: StarlingLinkLag, an idle link is paused
    interval: 1m
    input_series:
      - {series: 'starling_link_lag_seconds{job="kv", instance="n1", bucket="carts", peer="east"}', values: '0+0x10'}
      - {series: 'starling_link_blocked{job="kv", instance="n1", bucket="carts", peer="east"}', values: '0 1+0x9'}
    alert_rule_test:
      - {eval_time: 5m, alertname: StarlingLinkLag, exp_alerts: []}
      - eval_time: 10m
        alertname: StarlingLinkLag
        exp_alerts:
          - exp_labels: {job: kv, bucket: carts, peer: east, severity: warning}
            exp_annotations:
              summary: 'kv: the link of carts to east is paused or blocked'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#link
  - name: StarlingManySiblings, siblings
    interval: 1m
    input_series:
      - {series: 'starling_coordinator_many_siblings_total{job="kv", instance="n1"}', values: '0+5x60'}
    alert_rule_test:
      - eval_time: 40m
        alertname: StarlingManySiblings
        exp_alerts:
          - exp_labels: {job: kv, severity: warning}
            exp_annotations:
              summary: 'kv: keys have many siblings, because clients write without a causal context'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#siblings
  - name: StarlingManySiblings, silent
    interval: 1m
    input_series:
      - {series: 'starling_coordinator_many_siblings_total{job="kv", instance="n1"}', values: '7+0x60'}
    alert_rule_test:
      - {eval_time: 40m, alertname: StarlingManySiblings, exp_alerts: []}
  - name: StarlingDiskFills, silent while a node is too young for a forecast
    interval: 1m
    input_series:
      - {series: 'starling_store_free_bytes{job="kv", instance="n1"}', values: '50000-50x300'}
      - {series: 'starling_store_least_free_bytes{job="kv", instance="n1"}', values: '500+0x300'}
    alert_rule_test:
      - {eval_time: 2h, alertname: StarlingDiskFills, exp_alerts: []}
  - name: StarlingRequestsFail, on each port until the failures stop
    interval: 1m
    input_series:
      - {series: 'starling_http_requests_total{job="kv", code="200", route="/kv/"}', values: '0+900x40'}
      - {series: 'starling_http_requests_total{job="kv", code="503", route="/kv/"}', values: '0+100x20 2000+0x19'}
      - {series: 'starling_redis_commands_total{job="kv"}', values: '0+1000x40'}
      - {series: 'starling_redis_failures_total{job="kv", code="TIMEOUT"}', values: '0+50x20 1000+0x19'}
    alert_rule_test:
      - {eval_time: 5m, alertname: StarlingRequestsFail, exp_alerts: []}
      - eval_time: 15m
        alertname: StarlingRequestsFail
        exp_alerts:
          - exp_labels: {job: kv, protocol: HTTP, severity: critical}
            exp_annotations:
              summary: 'kv: 10% of HTTP requests are failing'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#requests-fail
          - exp_labels: {job: kv, protocol: Redis, severity: critical}
            exp_annotations:
              summary: 'kv: 5% of Redis requests are failing'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#requests-fail
      - {eval_time: 30m, alertname: StarlingRequestsFail, exp_alerts: []}
  - name: StarlingRequestsFail, silent for client errors, health probes and rare failures
    interval: 1m
    input_series:
      - {series: 'starling_http_requests_total{job="kv", code="404", route="/kv/"}', values: '0+1000x20'}
      - {series: 'starling_http_requests_total{job="kv", code="503", route="/kv/"}', values: '0+5x20'}
      - {series: 'starling_http_requests_total{job="kv", code="503", route="/readyz"}', values: '0+100x20'}
      - {series: 'starling_http_requests_total{job="kv", code="503", route="/ok-to-stop"}', values: '0+100x20'}
      - {series: 'starling_http_requests_total{job="kv", code="502", route="/node/"}', values: '0+100x20'}
      - {series: 'starling_redis_commands_total{job="kv"}', values: '0+1000x20'}
      - {series: 'starling_redis_failures_total{job="kv", code="TIMEOUT"}', values: '0+5x20'}
    alert_rule_test:
      - {eval_time: 15m, alertname: StarlingRequestsFail, exp_alerts: []}
  - name: StarlingRedisDegraded, for slow commands on n1, but not on the fast n2 or the idle n3
    interval: 1m
    input_series:
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n1", kind="write", le="0.262144"}', values: '0+950x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n1", kind="write", le="0.524288"}', values: '0+950x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n1", kind="write", le="1.048576"}', values: '0+1000x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n1", kind="write", le="+Inf"}', values: '0+1000x20'}
      - {series: 'starling_redis_command_seconds_count{job="kv", instance="n1", kind="write"}', values: '0+1000x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n2", kind="write", le="0.262144"}', values: '0+995x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n2", kind="write", le="0.524288"}', values: '0+995x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n2", kind="write", le="1.048576"}', values: '0+1000x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n2", kind="write", le="+Inf"}', values: '0+1000x20'}
      - {series: 'starling_redis_command_seconds_count{job="kv", instance="n2", kind="write"}', values: '0+1000x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n3", kind="write", le="0.262144"}', values: '0+0x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n3", kind="write", le="0.524288"}', values: '0+0x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n3", kind="write", le="1.048576"}', values: '0+1x20'}
      - {series: 'starling_redis_command_seconds_bucket{job="kv", instance="n3", kind="write", le="+Inf"}', values: '0+1x20'}
      - {series: 'starling_redis_command_seconds_count{job="kv", instance="n3", kind="write"}', values: '0+1x20'}
    alert_rule_test:
      - {eval_time: 10m, alertname: StarlingRedisDegraded, exp_alerts: []}
      - eval_time: 20m
        alertname: StarlingRedisDegraded
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, problem: slow-requests, severity: warning}
            exp_annotations:
              summary: 'n1: 1% of Redis commands take more than half a second'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#slow-requests
  - name: StarlingRedisDegraded, for connections near the limit
    interval: 1m
    input_series:
      - {series: 'starling_redis_connections{job="kv", instance="n1"}', values: '95+0x20'}
      - {series: 'starling_redis_connections{job="kv", instance="n2"}', values: '80+0x20'}
      - {series: 'starling_redis_connections_limit{job="kv", instance="n1"}', values: '100+0x20'}
      - {series: 'starling_redis_connections_limit{job="kv", instance="n2"}', values: '100+0x20'}
    alert_rule_test:
      - eval_time: 20m
        alertname: StarlingRedisDegraded
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, problem: redis-connections, severity: warning}
            exp_annotations:
              summary: 'n1: 95% of the Redis connections are in use'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#redis-connections
  - name: StarlingRedisDegraded, for homes that keep changing on n1, but not for those that settle on n2
    interval: 1m
    input_series:
      - {series: 'starling_coordinator_home_terms_total{job="kv", instance="n1"}', values: '0+5x90'}
      - {series: 'starling_coordinator_home_terms_total{job="kv", instance="n2"}', values: '0+5x40 200+0x49'}
      - {series: 'starling_redis_connections{job="kv", instance="n1"}', values: '1+0x90'}
      - {series: 'starling_redis_connections{job="kv", instance="n2"}', values: '1+0x90'}
    alert_rule_test:
      - {eval_time: 35m, alertname: StarlingRedisDegraded, exp_alerts: []}
      - eval_time: 90m
        alertname: StarlingRedisDegraded
        exp_alerts:
          - exp_labels: {job: kv, instance: n1, problem: home-changes, severity: warning}
            exp_annotations:
              summary: 'n1: the homes of linearizable keys keep changing'
              runbook_url: https://github.com/starling-kv/starling/blob/main/docs/runbook.md#home-changes
