# Prometheus alerting rules for agents that are scraped as the job "flocker". Add this file to `rule_files`.
groups:
  - name: flocker
    rules:
      - alert: FlockerAgentDown
        expr: up{job="flocker"} == 0
        for: 2m
        labels: {severity: warning}
        annotations: {summary: "The agent at {{ $labels.instance }} cannot be scraped."}
      - alert: FlockerNodeDown
        expr: max by (node) (flocker_node_live) == 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "No peer sees node {{ $labels.node }}."}
      - alert: FlockerServiceDown
        expr: max by (service) (flocker_service_running) == 0
        for: 5m
        labels: {severity: critical}
        annotations: {summary: "Service {{ $labels.service }} is not running."}
      - alert: FlockerVolumeCannotFailOver
        expr: max by (volume) (flocker_volume_can_fail_over) == 0
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "No replica would take volume {{ $labels.volume }} over."}
      - alert: FlockerReplicaLagging
        expr: max by (volume, node) (flocker_copy_lag_seconds) > 60
        for: 5m
        labels: {severity: warning}
        annotations: {summary: "The replica of {{ $labels.volume }} on {{ $labels.node }} is over a minute behind."}
      - alert: FlockerPoolLow
        expr: max by (node) (flocker_pool_free_bytes / flocker_pool_reserve_bytes) < 1.5
        for: 10m
        labels: {severity: warning}
        annotations: {summary: "The pool of {{ $labels.node }} is close to its reserve."}
      - alert: FlockerBackupOverdue
        expr: max by (volume) (flocker_backup_overdue) > 0
        labels: {severity: critical}
        annotations: {summary: "There is no recent backup of {{ $labels.volume }}."}
      - alert: FlockerBackupFailing
        expr: max by (volume) (flocker_backup_failing) > 0
        for: 1h
        labels: {severity: warning}
        annotations: {summary: "Backups of {{ $labels.volume }} or their checks fail: see flocker backup status."}
      - alert: FlockerCertificateExpiring
        expr: max by (host) (flocker_certificate_expiry_timestamp_seconds) - time() < 7 * 86400
        labels: {severity: warning}
        annotations: {summary: "The certificate of {{ $labels.host }} expires within a week."}
      - alert: FlockerCriticalProblem
        expr: max(flocker_status_problems{severity="critical"}) > 0
        for: 2m
        labels: {severity: critical}
        annotations: {summary: "flocker status reports a critical problem."}
