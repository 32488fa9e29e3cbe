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

{{- /*
One group of the alert rules. In a cluster without the hub, those of the synchronizers would report a
missing leader. Arguments: the root context, the group's name.
*/}}
{{- define "diloco.alerts" }}
{{- range ((first .).Files.Get "files/alerts.yml" | fromYaml).groups }}
{{- if eq .name (last $) }}{{ dict "groups" (list .) | toYaml }}{{ end }}
{{- end }}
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
  {{- include "diloco.alerts" (list . "decoupled-diloco-synchronizer") | nindent 2 }}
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
  {{- include "diloco.alerts" (list . "decoupled-diloco-learner") | nindent 2 }}
{{- end }}
