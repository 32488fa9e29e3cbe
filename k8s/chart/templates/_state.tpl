{{/* Checkpoints, snapshots and timeouts. */}}

{{- define "diloco.snapshots" }}{{ .Values.snapshots.location }}{{ end }}
{{- define "diloco.restore" }}{{ .Values.snapshots.restore }}{{ end }}

{{/* The pods of an island would have to share their claim, which few storage classes allow. */}}
{{- define "diloco.hasCheckpointClaims" }}
{{- if and .Values.checkpoints.enabled (not .Values.checkpoints.location) (le (int .Values.learner.pods) 1) }}true{{ end }}
{{- end }}

{{/* The folder or URL of the learners' checkpoints; empty if they write none. */}}
{{- define "diloco.checkpoints" }}
{{- if include "diloco.hasCheckpointClaims" . }}/var/lib/diloco/checkpoints
{{- else if .Values.checkpoints.enabled }}{{ .Values.checkpoints.location }}
{{- end }}
{{- end }}

{{/* GiB for a checkpoint that is downloaded into /tmp. A pod that exceeds its limits is evicted. */}}
{{- define "diloco.downloadGi" }}
{{- if contains "://" (print (include "diloco.checkpoints" .) (include "diloco.snapshots" .)) }}
{{- divf (include "diloco.bytes" .Values.checkpoints.storage) 0x40000000 | ceil | int }}
{{- else }}0{{ end }}
{{- end }}

{{- define "diloco.stateVariables" -}}
- {name: DILOCO_CHECKPOINTS, value: {{ include "diloco.checkpoints" . | quote }}}
- {name: DILOCO_CHECKPOINT_EVERY_S, value: "{{ int .Values.checkpoints.everySeconds }}"}
- {name: DILOCO_STEP_TIMEOUT_S, value: "{{ int .Values.learner.stepTimeoutSeconds }}"}
- {name: DILOCO_STOP_TIMEOUT_S, value: "{{ int .Values.learner.stopTimeoutSeconds }}"}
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
