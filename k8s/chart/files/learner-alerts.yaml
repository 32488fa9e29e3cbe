# Made from compose/observability/alerts.yml by `make manifests`; a test compares.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: decoupled-diloco-learner
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  groups:
    - name: decoupled-diloco-learner
      rules:
        - alert: DilocoLearnerOffline
          expr: diloco_learner_online == 0 and diloco_learner_steps_total > 0
          for: 1m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.learner }} is training without a synchronizer."
            runbook_url: docs/operations.md#dilocolearneroffline

        - alert: DilocoLearnerWaitsForData
          expr: rate(diloco_learner_sync_wait_seconds_total{reason="data"}[5m]) > 0.05
          for: 5m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.learner }} waits for data leases {{ $value | humanizePercentage }} of its time."
            runbook_url: docs/operations.md#dilocolearnerwaitsfordata

        - alert: DilocoLearnerOverhead
          expr: >-
            rate(diloco_learner_overhead_seconds_total[10m]) /
            rate(diloco_learner_loop_seconds_total[10m]) > 0.05
          for: 10m
          labels: {severity: warning}
          annotations:
            summary: "{{ $labels.learner }} spends {{ $value | humanizePercentage }} of its loop in learner.step."
            runbook_url: docs/operations.md#dilocolearneroverhead

        - alert: DilocoDigestMismatch
          expr: increase(diloco_learner_digest_mismatches_total[15m]) > 0
          labels: {severity: critical}
          annotations:
            summary: "{{ $labels.learner }} got an update whose digest was wrong."
            runbook_url: docs/operations.md#dilocodigestmismatch

        - alert: DilocoLearnerCertificateExpires
          expr: >-
            diloco_learner_certificate_expiry_timestamp_seconds - time() < clamp_max(0.2 *
            (diloco_learner_certificate_expiry_timestamp_seconds -
            diloco_learner_certificate_not_before_timestamp_seconds), 30 * 86400)
          labels: {severity: warning}
          annotations:
            summary: "A certificate ({{ $labels.certificate }}) of {{ $labels.learner }} expires in {{ $value | humanizeDuration }}."
            runbook_url: docs/operations.md#dilocolearnercertificateexpires
