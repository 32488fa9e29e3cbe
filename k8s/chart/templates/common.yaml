apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "diloco.metadata" (list . "run" "") | nindent 2 }}
data:
  {{- include "diloco.runVariables" . | fromJson | toYaml | nindent 2 }}
{{- if include "diloco.hasOwnSecret" . }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace "synchronizer").data | default dict }}
---
# It outlives the release, as the stores do.
apiVersion: v1
kind: Secret
metadata:
  {{- include "diloco.metadata" (list . "synchronizer" "") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
{{- /* `helm template` cannot see the existing keys and would replace them, so the caretaker draws them. */}}
{{- if or (include "diloco.hasCluster" .) (not (include "diloco.hasCaretaker" .)) }}
data:
  {{- range list "key" "redis-password" "redis-admin-password" }}
  {{ . }}: {{ get $kept . | default (randAlphaNum 64 | b64enc) }}
  {{- end }}
{{- end }}
{{- end }}
{{- if and (include "diloco.hasTls" .) (or (include "diloco.hasSynchronizers" .) (include "diloco.hasRelay" .)) }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "diloco.metadata" (list . "denied" "") | nindent 2 }}
data:
  names: {{ join "\n" .Values.tls.denied | toJson }}
{{- end }}
{{- if .Values.priorityClasses }}
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ .Release.Namespace }}-synchronizer
description: Synchronizers of Decoupled DiLoCo and their Redis.
value: 100000
globalDefault: false
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: {{ .Release.Namespace }}-learner
description: Learners of Decoupled DiLoCo. They may be preempted, and never preempt other pods.
value: 1000
globalDefault: false
preemptionPolicy: Never
{{- end }}
