# Prometheus alerts for kvtier. They assume one scrape job per cluster.
groups:
  - name: kvtier
    rules:
      - alert: KvtierNodeDown
        expr: max by (job) (kvtier_cluster_nodes_down) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes down in {{ $labels.job }}: {{ $value }}."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernodedown

      - alert: KvtierScrapeFailing
        expr: up == 0 and on (job, instance) last_over_time(kvtier_node_info[1d])
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierscrapefailing

      - alert: KvtierNodeNotReady
        expr: kvtier_node_ready == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernodenotready

      - alert: KvtierNodeDegraded
        expr: kvtier_node_problems > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is degraded."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernodedegraded

      - alert: KvtierNoLeader
        expr: max by (job) (kvtier_directory_leader_known) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The directory of {{ $labels.job }} has no leader."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernoleader

      - alert: KvtierNoFailureTolerance
        expr: >-
          max by (job) (kvtier_directory_failure_tolerance) < 1
          and (max by (job) (kvtier_directory_voters) >= 3 or max by (job) (kvtier_directory_min_voters) >= 3)
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} loses quorum if one more voter fails."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernofailuretolerance

      - alert: KvtierDiskFailed
        expr: kvtier_disk_ready == 0 and kvtier_disk_loading == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Disk {{ $labels.disk }} of {{ $labels.instance }} cannot store pages."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierdiskfailed

      - alert: KvtierDiskWearHigh
        expr: increase(kvtier_disk_written_bytes_total[1d]) / (kvtier_disk_file_system_bytes > 0) > 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: 'Disk {{ $labels.disk }} of {{ $labels.instance }} takes {{ printf "%.1f" $value }} drive writes per day.'
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierdiskwearhigh

      - alert: KvtierDeviceFailed
        expr: kvtier_device_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Device {{ $labels.device }} of {{ $labels.instance }} has failed."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierdevicefailed

      - alert: KvtierCorruptPages
        expr: increase(kvtier_tier_corrupt_pages_total[1h]) + increase(kvtier_tier_identity_mismatch_pages_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found corrupt pages."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiercorruptpages

      - alert: KvtierEngineMisconfigured
        expr: max by (job, tenant, model, cause) (kvtier_cache_misconfigured{cause!~"no_reuse|unused|never_reads|layout_mismatch|unstable_hashes"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Model {{ $labels.model }} of tenant {{ $labels.tenant }} gets no benefit from the cache: {{ $labels.cause }}."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierenginemisconfigured

      - alert: KvtierSpotCheckFailed
        expr: kvtier_cache_failed_spot_checks{action="stopped"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "An engine of tenant {{ $labels.tenant }} on {{ $labels.instance }} found wrong pages and stopped: check the model's weights, purge it and restart its engines."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierspotcheckfailed

      - alert: KvtierSpotCheckMismatches
        expr: kvtier_cache_failed_spot_checks{action="reported"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "An engine of tenant {{ $labels.tenant }} on {{ $labels.instance }} found mismatches and still uses the cache: see its log for the size of the errors."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierspotcheckmismatches

      # On a decode node, only failures count as requested.
      - alert: KvtierStoredBlocksMiss
        expr: |-
          sum by (job, instance) (rate(kvtier_cache_missed_tokens_total{reason!~"not_found|in_flight|part_missing|cancelled|attachment_ended"}[5m]))
            > 0.1 * sum by (job, instance) (
              rate(kvtier_cache_requested_tokens_total[5m]) + rate(kvtier_cache_transferred_tokens_total[5m]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Over 10% of the tokens requested from {{ $labels.instance }} are stored but could not be served."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierstoredblocksmiss

      - alert: KvtierWritesRefused
        expr: sum by (job, tenant, reason) (rate(kvtier_cache_refused_writes_total[5m])) > 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Writes by tenant {{ $labels.tenant }} are being refused: {{ $labels.reason }}."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierwritesrefused

      - alert: KvtierCallsFailing
        expr: |-
          sum by (job, instance) (rate(kvtier_rpc_errors_total{code=~"Internal|Unknown|DataLoss|Unavailable|ResourceExhausted"}[5m]))
            > 0.05 * sum by (job, instance) (rate(kvtier_rpc_call_seconds_count[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 5% of the calls to {{ $labels.instance }} are failing."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiercallsfailing

      - alert: KvtierErasureOverdue
        expr: kvtier_tier_erasure_lag_seconds > 1800
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has not erased expired pages within 30 minutes."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiererasureoverdue

      - alert: KvtierPlanStalled
        expr: changes(kvtier_plan_copied_bytes[10m]) + changes(kvtier_plan_migrated_sessions[10m]) == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A {{ $labels.kind }} in {{ $labels.job }} has stalled."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierplanstalled

      - alert: KvtierCertificateExpiring
        expr: kvtier_tls_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The certificate or CA of {{ $labels.instance }} expires within a week."
          runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiercertificateexpiring
