# Run by "make test-monitoring". In each test, the fault begins after 30 minutes.
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: 'kvtier_cluster_nodes_down{job="kvtier", instance="a"}'
        values: 0x29 1x60
    alert_rule_test:
      - {alertname: KvtierNodeDown, eval_time: 29m}
      - alertname: KvtierNodeDown
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier}
            exp_annotations:
              summary: "Nodes down in kvtier: 1."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernodedown

  - interval: 1m
    input_series:
      - series: 'up{job="kvtier", instance="a"}'
        values: 1x29 0x60
      - series: 'kvtier_node_info{job="kvtier", instance="a"}'
        values: 1x29 stale
    alert_rule_test:
      - {alertname: KvtierScrapeFailing, eval_time: 29m}
      - alertname: KvtierScrapeFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a}
            exp_annotations:
              summary: "Prometheus cannot scrape a."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierscrapefailing

  - interval: 1m
    input_series:
      - series: 'kvtier_node_ready{job="kvtier", instance="a"}'
        values: 1x29 0x60
    alert_rule_test:
      - {alertname: KvtierNodeNotReady, eval_time: 29m}
      - alertname: KvtierNodeNotReady
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a}
            exp_annotations:
              summary: "a is not ready."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernodenotready

  - interval: 1m
    input_series:
      - series: 'kvtier_node_problems{job="kvtier", instance="a"}'
        values: 0x29 1x60
    alert_rule_test:
      - {alertname: KvtierNodeDegraded, eval_time: 29m}
      - alertname: KvtierNodeDegraded
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a}
            exp_annotations:
              summary: "a is degraded."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernodedegraded

  - interval: 1m
    input_series:
      - series: 'kvtier_directory_leader_known{job="kvtier", instance="a"}'
        values: 1x29 0x60
    alert_rule_test:
      - {alertname: KvtierNoLeader, eval_time: 29m}
      - alertname: KvtierNoLeader
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvtier}
            exp_annotations:
              summary: "The directory of kvtier has no leader."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernoleader

  - interval: 1m
    input_series:
      - series: 'kvtier_directory_failure_tolerance{job="kvtier", instance="a"}'
        values: 1x29 0x60
      - series: 'kvtier_directory_voters{job="kvtier", instance="a"}'
        values: 3x90
    alert_rule_test:
      - {alertname: KvtierNoFailureTolerance, eval_time: 29m}
      - alertname: KvtierNoFailureTolerance
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvtier}
            exp_annotations:
              summary: "kvtier loses quorum if one more voter fails."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernofailuretolerance

  # A single voter is a fault only in a cluster with dedicated voters.
  - interval: 1m
    input_series:
      - series: 'kvtier_directory_failure_tolerance{job="kvtier", instance="a"}'
        values: 0x90
      - series: 'kvtier_directory_voters{job="kvtier", instance="a"}'
        values: 1x90
      - series: 'kvtier_directory_min_voters{job="kvtier", instance="a"}'
        values: 1x29 3x60
    alert_rule_test:
      - {alertname: KvtierNoFailureTolerance, eval_time: 29m}
      - alertname: KvtierNoFailureTolerance
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvtier}
            exp_annotations:
              summary: "kvtier loses quorum if one more voter fails."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiernofailuretolerance

  - interval: 1m
    input_series:
      - series: 'kvtier_disk_ready{job="kvtier", instance="a", disk="/d"}'
        values: 0x90
      - series: 'kvtier_disk_loading{job="kvtier", instance="a", disk="/d"}'
        values: 1x29 0x60
    alert_rule_test:
      - {alertname: KvtierDiskFailed, eval_time: 29m}
      - alertname: KvtierDiskFailed
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a, disk: /d}
            exp_annotations:
              summary: "Disk /d of a cannot store pages."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierdiskfailed

  - interval: 1m
    input_series:
      - series: 'kvtier_device_ready{job="kvtier", instance="a", device="cuda:0"}'
        values: 1x29 0x60
    alert_rule_test:
      - {alertname: KvtierDeviceFailed, eval_time: 29m}
      - alertname: KvtierDeviceFailed
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a, device: "cuda:0"}
            exp_annotations:
              summary: "Device cuda:0 of a has failed."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierdevicefailed

  - interval: 1m
    input_series:
      - series: 'kvtier_tier_corrupt_pages_total{job="kvtier", instance="a"}'
        values: 0x29 1x60
      - series: 'kvtier_tier_identity_mismatch_pages_total{job="kvtier", instance="a"}'
        values: 0x90
    alert_rule_test:
      - {alertname: KvtierCorruptPages, eval_time: 29m}
      - alertname: KvtierCorruptPages
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a}
            exp_annotations:
              summary: "a has found corrupt pages."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiercorruptpages

  - interval: 1m
    input_series:
      - series: 'kvtier_cache_misconfigured{job="kvtier", instance="a", tenant="t", model="m", cause="never_stores"}'
        values: _x30 1x60
      - series: 'kvtier_cache_misconfigured{job="kvtier", instance="a", tenant="t", model="m", cause="no_reuse"}'
        values: 1x90
    alert_rule_test:
      - {alertname: KvtierEngineMisconfigured, eval_time: 29m}
      - alertname: KvtierEngineMisconfigured
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, tenant: t, model: m, cause: never_stores}
            exp_annotations:
              summary: "Model m of tenant t gets no benefit from the cache: never_stores."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierenginemisconfigured

  - interval: 1m
    input_series:
      - series: 'kvtier_cache_failed_spot_checks{job="kvtier", instance="a", tenant="t", action="stopped"}'
        values: _x30 1x60
      - series: 'kvtier_cache_failed_spot_checks{job="kvtier", instance="b", tenant="t", action="reported"}'
        values: 1x90
    alert_rule_test:
      - {alertname: KvtierSpotCheckFailed, eval_time: 29m}
      - alertname: KvtierSpotCheckFailed
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvtier, instance: a, tenant: t, action: stopped}
            exp_annotations:
              summary: "An engine of tenant t on a found wrong pages and stopped: check the model's weights, purge it and restart its engines."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierspotcheckfailed
      - alertname: KvtierSpotCheckMismatches
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: b, tenant: t, action: reported}
            exp_annotations:
              summary: "An engine of tenant t on b found mismatches and still uses the cache: see its log for the size of the errors."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierspotcheckmismatches

  - interval: 1m
    input_series:
      - series: 'kvtier_cache_missed_tokens_total{job="kvtier", instance="a", tenant="t", model="m", reason="timeout"}'
        values: 0x29 0+20x60
      - series: 'kvtier_cache_missed_tokens_total{job="kvtier", instance="a", tenant="t", model="m", reason="not_found"}'
        values: 0+50x90
      - series: 'kvtier_cache_requested_tokens_total{job="kvtier", instance="a", tenant="t", model="m"}'
        values: 0+100x90
      - series: 'kvtier_cache_transferred_tokens_total{job="kvtier", instance="a", tenant="t", model="m"}'
        values: 0x90
    alert_rule_test:
      - {alertname: KvtierStoredBlocksMiss, eval_time: 29m}
      - alertname: KvtierStoredBlocksMiss
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a}
            exp_annotations:
              summary: "Over 10% of the tokens requested from a are stored but could not be served."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierstoredblocksmiss

  - interval: 1m
    input_series:
      - series: 'kvtier_cache_refused_writes_total{job="kvtier", instance="a", tenant="t", model="m", reason="over_quota"}'
        values: 0x29 0+60x60
    alert_rule_test:
      - {alertname: KvtierWritesRefused, eval_time: 29m}
      - alertname: KvtierWritesRefused
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, tenant: t, reason: over_quota}
            exp_annotations:
              summary: "Writes by tenant t are being refused: over_quota."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierwritesrefused

  - interval: 1m
    input_series:
      - series: 'kvtier_rpc_errors_total{job="kvtier", instance="a", code="Internal"}'
        values: 0x29 0+10x60
      - series: 'kvtier_rpc_errors_total{job="kvtier", instance="a", code="NotFound"}'
        values: 0+50x90
      - series: 'kvtier_rpc_call_seconds_count{job="kvtier", instance="a"}'
        values: 0+100x90
    alert_rule_test:
      - {alertname: KvtierCallsFailing, eval_time: 29m}
      - alertname: KvtierCallsFailing
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a}
            exp_annotations:
              summary: "Over 5% of the calls to a are failing."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiercallsfailing

  - interval: 1m
    input_series:
      - series: 'kvtier_tier_erasure_lag_seconds{job="kvtier", instance="a"}'
        values: 0+60x90
    alert_rule_test:
      - {alertname: KvtierErasureOverdue, eval_time: 29m}
      - alertname: KvtierErasureOverdue
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvtier, instance: a}
            exp_annotations:
              summary: "a has not erased expired pages within 30 minutes."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiererasureoverdue

  - interval: 1m
    input_series:
      - series: 'kvtier_plan_copied_bytes{job="kvtier", instance="a", kind="drain"}'
        values: 0+1x29 29x60
      - series: 'kvtier_plan_migrated_sessions{job="kvtier", instance="a", kind="drain"}'
        values: 0x90
    alert_rule_test:
      - {alertname: KvtierPlanStalled, eval_time: 29m}
      - alertname: KvtierPlanStalled
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a, kind: drain}
            exp_annotations:
              summary: "A drain in kvtier has stalled."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierplanstalled

  - interval: 1m
    input_series:
      - series: 'kvtier_tls_certificate_expiry_timestamp_seconds{job="kvtier", instance="a"}'
        values: 606600x90
    alert_rule_test:
      - {alertname: KvtierCertificateExpiring, eval_time: 29m}
      - alertname: KvtierCertificateExpiring
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: critical, job: kvtier, instance: a}
            exp_annotations:
              summary: "The certificate or CA of a expires within a week."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtiercertificateexpiring

  - interval: 1m
    input_series:
      - series: 'kvtier_disk_written_bytes_total{job="kvtier", instance="a", disk="/busy"}'
        values: 0+58x1500
      - series: 'kvtier_disk_file_system_bytes{job="kvtier", instance="a", disk="/busy"}'
        values: 14400x1500
      - series: 'kvtier_disk_written_bytes_total{job="kvtier", instance="a", disk="/calm"}'
        values: 0+9x1500
      - series: 'kvtier_disk_file_system_bytes{job="kvtier", instance="a", disk="/calm"}'
        values: 14400x1500
      - series: 'kvtier_disk_written_bytes_total{job="kvtier", instance="a", disk="/tmpfs"}'
        values: 0+58x1500
      - series: 'kvtier_disk_file_system_bytes{job="kvtier", instance="a", disk="/tmpfs"}'
        values: 0x1500
    alert_rule_test:
      - {alertname: KvtierDiskWearHigh, eval_time: 4h}
      - alertname: KvtierDiskWearHigh
        eval_time: 25h
        exp_alerts:
          - exp_labels: {severity: warning, job: kvtier, instance: a, disk: /busy}
            exp_annotations:
              summary: "Disk /busy of a takes 5.8 drive writes per day."
              runbook_url: https://github.com/kvtier/kvtier/blob/main/docs/runbooks/alerts.md#kvtierdiskwearhigh

  # Healthy but unusual traffic, which the instances name.
  - interval: 1m
    input_series:
      - series: 'kvtier_cache_missed_tokens_total{job="kvtier", instance="aborts", tenant="t", reason="cancelled"}'
        values: 0+50x90
      - series: 'kvtier_cache_requested_tokens_total{job="kvtier", instance="aborts", tenant="t"}'
        values: 0+100x90
      - series: 'kvtier_cache_transferred_tokens_total{job="kvtier", instance="aborts", tenant="t"}'
        values: 0x90
      - series: 'kvtier_cache_missed_tokens_total{job="kvtier", instance="decode", tenant="t", reason="timeout"}'
        values: 0+1x90
      - series: 'kvtier_cache_requested_tokens_total{job="kvtier", instance="decode", tenant="t"}'
        values: 0+1x90
      - series: 'kvtier_cache_transferred_tokens_total{job="kvtier", instance="decode", tenant="t"}'
        values: 0+1000x90
      - series: 'kvtier_cache_misconfigured{job="kvtier", instance="salts", tenant="t", cause="unstable_hashes"}'
        values: 1x90
    alert_rule_test:
      - {alertname: KvtierStoredBlocksMiss, eval_time: 70m}
      - {alertname: KvtierEngineMisconfigured, eval_time: 70m}
