{{/* Checkpoints, snapshots and timeouts. */}}

{{- define "diloco.snapshots" }}{{ .Values.snapshots.location }}{{ end }}
{{- define "diloco.restore" }}{{ .Values.snapshots.restore }}{{ end }}

{{- define "diloco.hasCheckpointClaims" }}
{{- if and .Values.checkpoints.enabled (not .Values.checkpoints.location) (include "diloco.hasLearners" .) }}true{{ end }}
{{- end }}

{{/* Not empty if the claims are not mounted by the learners; see checkpoints.yaml. */}}
{{- define "diloco.hasCheckpointServers" }}
{{- if and (include "diloco.hasCheckpointClaims" .) (gt (int .Values.learner.pods) 1) }}true{{ end }}
{{- end }}

{{/* The folder or URL of the learners' checkpoints; empty if they write none. */}}
{{- define "diloco.checkpoints" }}
{{- if include "diloco.hasCheckpointServers" . }}diloco://checkpoints-$(LEARNER_INDEX)
{{- else if include "diloco.hasCheckpointClaims" . }}/var/lib/diloco/checkpoints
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

{{/* Runs before a synchronizer. With --once, a later restart of the pod discards no rounds.
Without a location, the snapshot is in the store of the synchronizer that took it. The pod itself is
among the peers, but does not listen yet. */}}
{{- define "diloco.restoreContainer" -}}
name: restore
image: {{ include "diloco.synchronizerImage" . | quote }}
command: [diloco-synchronizer, restore]
args:
  - --once
  - --store=/var/lib/diloco/state/store
  - {{ print "--run-id=" (include "diloco.settings" . | fromJson).DILOCO_RUN_ID | quote }}
  {{- with include "diloco.snapshots" . }}
  - {{ print "--snapshots=" . | quote }}
  {{- else }}
  - --peers=synchronizer-0:50051,synchronizer-1:50051
  {{- end }}
  - --snapshot={{ include "diloco.restore" . }}
  {{- with .Values.snapshots.branchFrom }}
  - {{ print "--branch-from=" . | quote }}
  {{- end }}
  {{- with .Values.snapshots.skipData }}
  - --skip-data={{ ternary . (int64 .) (kindIs "string" .) }}
  {{- end }}
{{- $asksPeers := not (include "diloco.snapshots" .) }}
{{- if $asksPeers }}
env:
  - name: POD_NAME
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
  {{- include "diloco.tlsVariables" (list . "/etc/diloco/tls/$(POD_NAME)") | nindent 2 }}
{{- end }}
resources:
  {{- include "diloco.synchronizerResources" . | nindent 2 }}
volumeMounts:
  {{- if and $asksPeers (include "diloco.hasTls" .) }}
  - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
  {{- end }}
  - {name: state, mountPath: /var/lib/diloco/state}
  - {name: tmp, mountPath: /tmp}
{{- end }}
