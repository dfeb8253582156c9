# Alerts for the conditions that require operator action. See docs/how-to/monitor-a-server.md.
# Every replica reports the same objects, so those rules aggregate over instances.
groups:
  - name: freehold-objects
    rules:
      - alert: FreeholdChangeBlocked
        expr: max by (job, name) (freehold_object_unhealthy{kind="Tenant", reason="Blocked"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A change to the tenant {{ $labels.name }} needs approval.
          description: Run "freehold describe tenant {{ $labels.name }}".
      # The range keeps a retry from resetting the alert.
      - alert: FreeholdTenantFailing
        expr: max by (job, name) (max_over_time(freehold_object_unhealthy{kind="Tenant", health="failing", reason!="Blocked"}[5m]))
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The tenant {{ $labels.name }} has a failed apply, unreachable machines or an unhealthy etcd.
          description: Run "freehold describe tenant {{ $labels.name }}".
      - alert: FreeholdTenantWarning
        expr: max by (job, name) (freehold_object_unhealthy{kind="Tenant", health="warning", reason!="Paused"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The tenant {{ $labels.name }} has a warning, such as an expiring CA or failing etcd snapshots.
          description: Run "freehold describe tenant {{ $labels.name }}".
      - alert: FreeholdHostFailing
        expr: max by (job, name) (freehold_object_unhealthy{kind="Host", health="failing"})
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The server cannot manage the host {{ $labels.name }}. Its VMs are not restarted elsewhere.
          description: Run "freehold describe host {{ $labels.name }}".
      - alert: FreeholdHostCertificate
        expr: max by (job, name) (freehold_object_unhealthy{kind="Host", reason="RenewalFailing"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The host {{ $labels.name }} is not renewing its certificate.
          description: Run "freehold describe host {{ $labels.name }}".
      - alert: FreeholdRolloutFailed
        expr: max by (job, name) (freehold_object_unhealthy{kind="Rollout", health="failing"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The rollout {{ $labels.name }} failed or was rolled back.
          description: Run "freehold describe rollout {{ $labels.name }}".
      - alert: FreeholdRolloutPaused
        expr: max by (job, name) (freehold_object_unhealthy{kind="Rollout", reason="Paused"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The rollout {{ $labels.name }} is paused, by a user or after a failure.
          description: Run "freehold describe rollout {{ $labels.name }}".
      # One fault can affect thousands of these, so there is one alert for each kind.
      - alert: FreeholdObjectsFailing
        expr: max by (job, kind) (freehold_objects{kind=~"Machine|VirtualMachine|VMBackup|VMBackupPolicy|Image|Node|Stream", health="failing"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'Failing objects of the kind {{ $labels.kind }}: {{ $value }}.'
          description: Run "freehold status", or open the console.
      - alert: FreeholdMessagesUndelivered
        expr: max by (job, reason) (freehold_object_unhealthy{kind="Stream", reason=~"DeadLetters|BufferStranded|BacklogUnreadable"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: 'Nodes store messages that nothing delivers: {{ $labels.reason }}.'
          description: Run "freehold status" for the streams.
      - alert: FreeholdNodeIdentityConflict
        expr: max by (job) (freehold_hub_identity_conflicts) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Two agents use the identity of one node.
          description: Find the node with "freehold get nodes", and enroll the clone as a new node.
      - alert: FreeholdVersionSkew
        expr: max by (job, kind) (freehold_object_unhealthy{kind=~"Host|Node", reason="VersionSkew"})
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: The server does not support the version of a {{ $labels.kind }}.
          description: Run "freehold status" to see what to upgrade.
  - name: freehold-server
    rules:
      - alert: FreeholdDown
        expr: absent(up{job="freehold"} == 1)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No Freehold server can be scraped.
          description: Check the service, its log and /readyz. A PostgreSQL outage, an expired API token or a changed certificate also fails the scrape.
      - alert: FreeholdReplicaDown
        expr: up{job="freehold"} == 0 and on (job) up{job="freehold"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The replica {{ $labels.instance }} cannot be scraped.
          description: Check the service and its log.
      - alert: FreeholdNoLeader
        expr: max by (job) (freehold_leader) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: No replica is the leader, so nothing is reconciled.
          description: Check the database, and the logs of the replicas.
      # The metric exists only on the leader, if backups are scheduled. Adjust the age to --backup-interval.
      - alert: FreeholdBackupOverdue
        expr: time() - max by (job) (freehold_backup_last_success_timestamp_seconds) > 26 * 3600
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: There is no scheduled backup from the last 26 hours.
          description: Run "freehold status".
      # The metric exists only on the leader. FreeholdComponentFailing fires five months earlier.
      - alert: FreeholdRegionCAExpiring
        expr: max by (job) (freehold_region_ca_expiry_timestamp_seconds > 0) - time() < 30 * 86400
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: The regional CA expires within 30 days. The server then cannot reach any VM host.
          description: Run "freehold rotate region-ca --wait".
      - alert: FreeholdStorageFailing
        expr: freehold_component_healthy{component=~"store|root-key"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The component {{ $labels.component }} of {{ $labels.instance }} is failing.
          description: Run "freehold status" before you restart the server.
      - alert: FreeholdDiskFull
        expr: freehold_disk_available_bytes < freehold_disk_reserved_bytes
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.instance }} has only the space left that is reserved for the database.
          description: Uploads, snapshots and backups are refused. Delete images, snapshots or other files, or enlarge the disk.
      - alert: FreeholdComponentFailing
        expr: freehold_component_healthy{component!~"store|root-key"} == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The component {{ $labels.component }} of {{ $labels.instance }} is failing.
          description: Run "freehold status".
      - alert: FreeholdRequestsFailing
        expr: sum by (job) (rate(freehold_http_requests_total{class="5xx"}[5m])) / sum by (job) (rate(freehold_http_requests_total[5m])) > 0.05
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of API requests fail with a server error.'
          description: See the server's log.
