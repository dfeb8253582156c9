# Alerts for VM hosts, which work while the server is down. See docs/how-to/monitor-a-server.md.
groups:
  - name: freehold-hosts
    rules:
      - alert: FreeholdMetaldDown
        expr: up{job="metald"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The metald at {{ $labels.instance }} cannot be scraped.
          description: Check the host, and run "journalctl -u metald" on it. A wrong token also fails the scrape.
      - alert: FreeholdMetaldFault
        expr: freehold_host_faults > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The host {{ $labels.instance }} has a fault that keeps it from being ready.
          description: Run "freehold describe host", or "metald check" on the host.
      - alert: FreeholdMetaldUnattended
        expr: freehold_host_unattended_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: No server has contacted the host {{ $labels.instance }} for ten minutes.
          description: Check the server, and the network between it and the host.
      - alert: FreeholdMetaldStorageLow
        expr: freehold_host_available{resource="storage_bytes"} / freehold_host_capacity < 0.05
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Less than 5% of the storage of the host {{ $labels.instance }} is unreserved.
          description: Delete snapshots, move VMs away, or enlarge the disk.
      - alert: FreeholdMetaldReconcileFailing
        expr: sum by (job, instance) (freehold_reconcile_failing_keys{job="metald"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The metald at {{ $labels.instance }} keeps failing with an unexpected error.
          description: Run "journalctl -u metald" on the host.
