{{/*
Checkpoints, snapshots and timeouts. `helm upgrade --reuse-values` renders with the defaults of the
installed chart, which may lack these values, so each one has a fallback here.
*/}}

{{- define "diloco.snapshots" }}{{ (.Values.snapshots).location | default "" }}{{ end }}
{{- define "diloco.restore" }}{{ (.Values.snapshots).restore | default "" }}{{ end }}
{{- define "diloco.checkpointStorage" }}{{ (.Values.checkpoints).storage | default "10Gi" }}{{ end }}
{{- define "diloco.stopTimeout" }}{{ .Values.learner.stopTimeoutSeconds | default 50 | int }}{{ end }}
{{- /* `default` would also replace a 0, which these two allow. */}}
{{- define "diloco.stepTimeout" }}{{ dig "stepTimeoutSeconds" 3600 .Values.learner | int }}{{ end }}
{{- define "diloco.compileCacheGi" }}{{ dig "compileCacheGi" 8 .Values.learner | int }}{{ end }}
{{- define "diloco.wantsCheckpoints" }}{{ if dig "enabled" true (.Values.checkpoints | default dict) }}true{{ end }}{{ end }}

{{/* The pods of an island would have to share their claim, which few storage classes allow. */}}
{{- define "diloco.hasCheckpointClaims" }}
{{- if and (include "diloco.wantsCheckpoints" .) (not (.Values.checkpoints).location) (le (int .Values.learner.pods) 1) }}true{{ end }}
{{- end }}

{{/* The folder or URL of the learners' checkpoints; empty if they write none. */}}
{{- define "diloco.checkpoints" }}
{{- if include "diloco.hasCheckpointClaims" . }}/var/lib/diloco/checkpoints
{{- else if include "diloco.wantsCheckpoints" . }}{{ (.Values.checkpoints).location | default "" }}
{{- end }}
{{- end }}

{{/* GiB for a checkpoint that is downloaded into /tmp. A pod that exceeds its limits is evicted. */}}
{{- define "diloco.downloadGi" }}
{{- if contains "://" (print (include "diloco.checkpoints" .) (include "diloco.snapshots" .)) }}
{{- divf (include "diloco.bytes" (include "diloco.checkpointStorage" .)) 0x40000000 | ceil | int }}
{{- else }}0{{ end }}
{{- end }}

{{- define "diloco.stateVariables" -}}
- {name: DILOCO_CHECKPOINTS, value: {{ include "diloco.checkpoints" . | quote }}}
- {name: DILOCO_CHECKPOINT_EVERY_S, value: "{{ (.Values.checkpoints).everySeconds | default 300 | int }}"}
- {name: DILOCO_STEP_TIMEOUT_S, value: "{{ include "diloco.stepTimeout" . }}"}
- {name: DILOCO_STOP_TIMEOUT_S, value: "{{ include "diloco.stopTimeout" . }}"}
{{- if and .Values.command .Values.learner.failIfEndedEarly }}
- {name: DILOCO_FAIL_IF_ENDED_EARLY, value: "true"}
{{- end }}
{{- with .Values.learner.automatic }}
- {name: DILOCO_AUTOMATIC, value: {{ quote . }}}
{{- end }}
{{- with include "diloco.snapshots" . }}
- {name: DILOCO_SNAPSHOTS, value: {{ quote . }}}
{{- end }}
{{- end }}

{{/* Runs before a synchronizer. With --once, a later restart of the pod discards no rounds. */}}
{{- define "diloco.restoreContainer" -}}
name: restore
image: {{ include "diloco.synchronizerImage" . | quote }}
command: [diloco-synchronizer, restore]
args:
  - --once
  - --store=/var/lib/diloco/state/store
  - {{ print "--run-id=" (include "diloco.settings" . | fromJson).DILOCO_RUN_ID | quote }}
  - {{ print "--snapshots=" (include "diloco.snapshots" .) | quote }}
  - --snapshot={{ include "diloco.restore" . }}
  {{- with .Values.snapshots.branchFrom }}
  - {{ print "--branch-from=" . | quote }}
  {{- end }}
  {{- with .Values.snapshots.skipData }}
  - --skip-data={{ ternary . (int64 .) (kindIs "string" .) }}
  {{- end }}
resources:
  {{- include "diloco.synchronizerResources" . | nindent 2 }}
volumeMounts:
  - {name: state, mountPath: /var/lib/diloco/state}
  - {name: tmp, mountPath: /tmp}
{{- end }}
