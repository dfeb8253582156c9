# Run with "promtool test rules". Each case lists all alerts that fire, so it also shows what is quiet.
rule_files: [alerts.yaml, host-alerts.yaml]
tests:
  - name: the server goes down
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x10 0x30}
    promql_expr_test:
      - {expr: &firing 'count by (alertname, severity, instance, component, kind, name) (ALERTS{alertstate="firing"})', eval_time: 14m}
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdDown", severity="critical"}'}

  - name: replicas and components fail
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x30}
      - {series: 'up{job="freehold", instance="b"}', values: 0x30}
      - {series: 'up{job="other", instance="c"}', values: 0x30}
      - {series: 'freehold_component_healthy{job="freehold", instance="a", component="store"}', values: 0x5 1x25}
      - {series: 'freehold_component_healthy{job="freehold", instance="a", component="certificate"}', values: 0x30}
      - {series: 'freehold_component_healthy{job="freehold", instance="a", component="audit"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdStorageFailing", severity="critical", instance="a", component="store"}'}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdReplicaDown", severity="warning", instance="b"}'}
          - {value: 1, labels: '{alertname="FreeholdComponentFailing", severity="warning", instance="a", component="certificate"}'}

  - name: the certificates of the region expire
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x200}
      - {series: 'freehold_region_ca_expiry_timestamp_seconds{job="freehold", instance="a"}', values: 2598000x200} # 30 days and 100 minutes
      - series: 'freehold_object_unhealthy{job="freehold", instance="a", kind="Host", name="h1", health="warning", reason="RenewalFailing"}'
        values: 1x100 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 90m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdHostCertificate", severity="warning", name="h1"}'}
      - expr: *firing
        eval_time: 180m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdRegionCAExpiring", severity="critical"}'}

  - name: the disk fills up
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x30}
      - {series: 'freehold_component_healthy{job="freehold", instance="a", component="disk"}', values: 0x30}
      - {series: 'freehold_disk_available_bytes{job="freehold", instance="a"}', values: 500x15 100x15}
      - {series: 'freehold_disk_reserved_bytes{job="freehold", instance="a"}', values: 256x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdComponentFailing", severity="warning", instance="a", component="disk"}'}
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdComponentFailing", severity="warning", instance="a", component="disk"}'}
          - {value: 1, labels: '{alertname="FreeholdDiskFull", severity="critical", instance="a"}'}

  - name: server errors rise from 1% to 10%
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x60}
      - {series: 'freehold_http_requests_total{job="freehold", class="2xx"}', values: 0+90x60}
      - {series: 'freehold_http_requests_total{job="freehold", class="5xx"}', values: 0+1x30 40+10x29}
    promql_expr_test:
      - {expr: *firing, eval_time: 30m}
    alert_rule_test:
      - alertname: FreeholdRequestsFailing
        eval_time: 60m
        exp_alerts:
          - exp_labels: {job: freehold, severity: warning}
            exp_annotations: {summary: 10% of API requests fail with a server error., description: See the server's log.}

  - name: tenants need attention
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", instance="a", kind="Tenant", name="blocked", health="failing", reason="Blocked"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", instance="b", kind="Tenant", name="blocked", health="failing", reason="Blocked"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Tenant", name="retrying", health="failing", reason="Failed"}', values: 1x8 stale _ 1x8 stale}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Tenant", name="recovered", health="failing", reason="Failed"}', values: 1x5 stale}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Tenant", name="old", health="warning", reason="CAExpiring"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Tenant", name="paused", health="warning", reason="Paused"}', values: 1x70}
    promql_expr_test:
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdChangeBlocked", severity="warning", name="blocked"}'}
          - {value: 1, labels: '{alertname="FreeholdTenantFailing", severity="critical", name="retrying"}'}
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdChangeBlocked", severity="warning", name="blocked"}'}
          - {value: 1, labels: '{alertname="FreeholdTenantWarning", severity="warning", name="old"}'}

  - name: hosts, rollouts and nodes fail
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Host", name="h1", health="failing", reason="Unreachable"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Host", name="h2", health="warning", reason="Draining"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Rollout", name="bad", health="failing", reason="RolledBack"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Rollout", name="held", health="warning", reason="Paused"}', values: 1x70}
      - {series: 'freehold_objects{job="freehold", instance="a", kind="Node", health="failing"}', values: 500x70}
      - {series: 'freehold_objects{job="freehold", instance="b", kind="Node", health="failing"}', values: 500x70}
      - {series: 'freehold_objects{job="freehold", kind="Machine", health="failing"}', values: 0x70}
      - {series: 'freehold_objects{job="freehold", kind="Machine", health="healthy"}', values: 9x70}
      - {series: 'freehold_hub_identity_conflicts{job="freehold", instance="a"}', values: 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdHostFailing", severity="critical", name="h1"}'}
          - {value: 1, labels: '{alertname="FreeholdRolloutFailed", severity="warning", name="bad"}'}
          - {value: 1, labels: '{alertname="FreeholdRolloutPaused", severity="warning", name="held"}'}
          - {value: 1, labels: '{alertname="FreeholdObjectsFailing", severity="warning", kind="Node"}'}
          - {value: 1, labels: '{alertname="FreeholdNodeIdentityConflict", severity="warning"}'}
    alert_rule_test:
      - alertname: FreeholdObjectsFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {job: freehold, kind: Node, severity: warning}
            exp_annotations: {summary: 'Failing objects of the kind Node: 500.', description: 'Run "freehold status", or open the console.'}

  - name: the leader changes, and then there is none
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x40}
      - {series: 'freehold_leader{job="freehold", instance="a"}', values: 1x5 0x35}
      - {series: 'freehold_leader{job="freehold", instance="b"}', values: 0x7 1x12 0x20}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m}
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdNoLeader", severity="critical"}'}

  - name: the last backup is 25 hours old at the start
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x100}
      - {series: 'freehold_backup_last_success_timestamp_seconds{job="freehold", instance="a"}', values: -90000x100}
    promql_expr_test:
      - {expr: *firing, eval_time: 60m}
      - expr: *firing
        eval_time: 95m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdBackupOverdue", severity="warning"}'}

  - name: a stream has dead letters
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x70}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Stream", name="orders", health="warning", reason="DeadLetters"}', values: 1x70}
    promql_expr_test:
      - {expr: *firing, eval_time: 55m}
      - expr: *firing
        eval_time: 65m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdMessagesUndelivered", severity="warning"}'}

  - name: versions drift apart
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x90}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Node", name="a", health="warning", reason="VersionSkew"}', values: 1x90}
      - {series: 'freehold_object_unhealthy{job="freehold", kind="Node", name="b", health="warning", reason="VersionSkew"}', values: 1x90}
    promql_expr_test:
      - {expr: *firing, eval_time: 59m}
      - expr: *firing
        eval_time: 61m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdVersionSkew", severity="warning", kind="Node"}'}

  - name: hosts fail
    interval: 1m
    input_series:
      - {series: 'up{job="freehold", instance="a"}', values: 1x40}
      - {series: 'freehold_reconcile_failing_keys{job="freehold", instance="a"}', values: 1x40}
      - {series: 'up{job="metald", instance="h1"}', values: 0x40}
      - {series: 'up{job="metald", instance="h2"}', values: 1x40}
      - {series: 'freehold_host_faults{job="metald", instance="h2"}', values: 1x40}
      - {series: 'freehold_host_unattended_seconds{job="metald", instance="h2"}', values: 0+60x40}
      - {series: 'freehold_reconcile_failing_keys{job="metald", instance="h2"}', values: 1x40}
      - {series: 'freehold_host_capacity{job="metald", instance="h2", resource="storage_bytes"}', values: 100x40}
      - {series: 'freehold_host_available{job="metald", instance="h2", resource="storage_bytes"}', values: 4x40}
      - {series: 'freehold_host_capacity{job="metald", instance="h3", resource="cpu_cores"}', values: 8x40}
      - {series: 'freehold_host_available{job="metald", instance="h3", resource="cpu_cores"}', values: 0x40}
    promql_expr_test:
      - {expr: *firing, eval_time: 4m}
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - {value: 1, labels: '{alertname="FreeholdMetaldDown", severity="critical", instance="h1"}'}
          - {value: 1, labels: '{alertname="FreeholdMetaldFault", severity="critical", instance="h2"}'}
          - {value: 1, labels: '{alertname="FreeholdMetaldUnattended", severity="warning", instance="h2"}'}
          - {value: 1, labels: '{alertname="FreeholdMetaldStorageLow", severity="warning", instance="h2"}'}
          - {value: 1, labels: '{alertname="FreeholdMetaldReconcileFailing", severity="warning", instance="h2"}'}
