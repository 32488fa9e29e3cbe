{{- /* The start of a resource that Prometheus selects. Arguments: the root context, kind, name. */}}
{{- define "diloco.monitor" }}
---
apiVersion: monitoring.coreos.com/v1
kind: {{ index . 1 }}
metadata:
  {{- include "diloco.metadata" (list (index . 0) (index . 2) "") | nindent 2 }}
    {{- with (index . 0).Values.monitoring.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
{{- end }}

{{- if and .Values.monitoring.enabled (include "diloco.hasHub" .) }}
{{- include "diloco.monitor" (list . "ServiceMonitor" "synchronizer") }}
  jobLabel: app.kubernetes.io/component
  selector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      decoupled-diloco/scrape: "true"
  endpoints:
    - {port: http, path: /metrics, interval: 15s, scrapeTimeout: 10s}
{{- include "diloco.monitor" (list . "PrometheusRule" "decoupled-diloco-synchronizer") }}
  {{- (.Files.Get "files/synchronizer-alerts.yaml" | fromYaml).spec | toYaml | nindent 2 }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "diloco.metadata" (list . "decoupled-diloco-dashboard" "") | nindent 2 }}
    grafana_dashboard: "1"
data:
  decoupled-diloco.json: {{ .Files.Get "files/dashboard.json" | toJson }}
{{- end }}

{{- if and .Values.monitoring.enabled (include "diloco.hasLearners" .) }}
{{- include "diloco.monitor" (list . "PodMonitor" "learner") }}
  jobLabel: app.kubernetes.io/component
  selector:
    {{- include "diloco.components" (list "learner") | nindent 4 }}
  podMetricsEndpoints:
    - port: metrics
      path: /metrics
      interval: 15s
      scrapeTimeout: 10s
      {{- if gt (int .Values.learner.pods) 1 }}
      # Only an island's first pod serves metrics.
      relabelings:
        - action: keep
          sourceLabels: [__meta_kubernetes_pod_annotation_batch_kubernetes_io_job_completion_index]
          regex: "0"
      {{- end }}
{{- include "diloco.monitor" (list . "PrometheusRule" "decoupled-diloco-learner") }}
  {{- (.Files.Get "files/learner-alerts.yaml" | fromYaml).spec | toYaml | nindent 2 }}
{{- end }}
