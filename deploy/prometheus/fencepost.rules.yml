# These alerts fire on sustained problems, not single failures. docs/guides/monitoring.md has what to check for each.
# Every dashboard process reports the same series, hence max().
groups:
  - name: fencepost
    rules:
      - alert: FencepostDown
        # The dashboard reads its metrics from PostgreSQL. Without either they vanish, and no rule that uses them can fire.
        expr: absent(fencepost_workers)
        for: 2m
        labels: {severity: page}
        annotations:
          summary: No dashboard reports metrics. PostgreSQL or all dashboards are down, or the token has expired.
      - alert: FencepostWorkersCutOff
        # From the workers' own metrics, which need no database.
        expr: max by (job) (fencepost_worker_ready) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No worker of the job {{ $labels.job }} can write to PostgreSQL, so they send nothing.
      - alert: FencepostNoWorker
        expr: max(fencepost_workers) == 0
        for: 1m
        labels: {severity: page}
        annotations:
          summary: No worker is alive, so nothing is sent.
      - alert: FencepostQueueAge
        expr: max(fencepost_oldest_due_seconds) > 60
        for: 5m
        labels: {severity: page}
        annotations:
          summary: A delivery has waited for {{ $value | humanizeDuration }} to be sent.
      - alert: FencepostOutboxAge
        expr: max(fencepost_outbox_oldest_seconds) > 60
        for: 2m
        labels: {severity: page}
        annotations:
          summary: An event has waited for {{ $value | humanizeDuration }} for fan-out.
      - alert: FencepostKeyMissing
        expr: max(fencepost_deliveries_without_key) > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanize }} deliveries wait for a key that no worker has."
      - alert: FencepostDeliveriesBlocked
        # FencepostKeyMissing covers missing keys.
        expr: max by (reason) (fencepost_subscriptions_affected{alert="deliveries.blocked", whose="sender", reason!="key_unavailable"}) > 0
        for: 5m
        labels: {severity: page}
        annotations:
          summary: Deliveries of {{ $value | humanize }} subscriptions are blocked by {{ $labels.reason }}.
      - alert: FencepostFailures
        expr: max(rate(fencepost_failed_total[10m])) / max(rate(fencepost_attempts_total[10m])) > 0.5
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: More than half of all attempts fail.
      - alert: FencepostDeadLetters
        expr: max(fencepost_recent_dead_letters) > 100
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} dead letters from the last hour remain."
      - alert: FencepostLeaseExpiries
        expr: max(increase(fencepost_lease_expiries_total[15m])) > 10
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: Workers are dying, freezing or losing the database. Receivers may see requests twice.
      - alert: FencepostOldTransaction
        expr: max(fencepost_oldest_transaction_seconds) > 1800
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: A transaction has been open for {{ $value | humanizeDuration }}, which blocks vacuum.
      - alert: FencepostClockWrong
        expr: max(fencepost_clock_skew_seconds) > 30
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: The clocks of a worker and of the database differ by {{ $value | humanizeDuration }}.
      - alert: FencepostCertificateExpiring
        expr: max(fencepost_certificates_expiring{days="30"}) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} client certificates expire within 30 days, or have expired."
      - alert: FencepostTokenExpiring
        expr: max(fencepost_tokens_expiring) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $value | humanize }} API tokens that are in use expire soon, or have expired."
      - alert: FencepostFiguresBehind
        expr: max(fencepost_figures_behind_seconds) > 300
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Workers are behind on statistics, which are {{ $value | humanizeDuration }} old.
      - alert: FencepostRetentionBehind
        expr: max(fencepost_retention_behind_seconds) > 10800
        for: 1h
        labels: {severity: ticket}
        annotations:
          summary: The deletion of old events is {{ $value | humanizeDuration }} behind.
  - name: fencepost-sources
    rules:
      - alert: FencepostSourceDown
        expr: max by (source) (fencepost_source_up) == 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: Source {{ $labels.source }} is not being relayed, or something else takes its rows.
      - alert: FencepostSourceBehind
        expr: max by (source) (fencepost_source_lag_seconds) >= 60 + 3540 * max by (source) (fencepost_source_paused)
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Rows of source {{ $labels.source }} have waited for up to {{ $value | humanizeDuration }}.
      - alert: FencepostSourceRefusedRows
        expr: max by (source) (fencepost_source_refused_rows) > 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: Source {{ $labels.source }} has {{ $value }} refused rows.
