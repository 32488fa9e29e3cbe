{{/* GiB in /tmp beyond small files, for what a command downloads or compiles. */}}
{{- define "diloco.evaluatorScratchGi" }}
{{- ternary 0 (int .Values.learner.scratchGi) (empty .Values.evaluator.command) }}
{{- end }}

{{- define "diloco.evaluatorResources" -}}
requests: {cpu: 200m, memory: 1Gi, ephemeral-storage: 64Mi}
limits: {cpu: "1", memory: 1Gi, ephemeral-storage: {{ include "diloco.evaluatorScratchGi" . | add 2 }}Gi}
{{- end }}

{{- define "diloco.evaluatorContainer" -}}
name: evaluator
image: {{ .Values.image | quote }}
command: [diloco-learner, evaluate]
env:
  - {name: DILOCO_ADDRESS, value: {{ include "diloco.addresses" (list . .Values.evaluator) | quote }}}
  - {name: DILOCO_RUN_DIR, value: /var/lib/diloco/run}
  - {name: DILOCO_EVERY, value: "50"}
  - {name: OMP_NUM_THREADS, value: "1"}
  {{- with include "diloco.command" (dict "Values" .Values.evaluator) }}
  - {name: DILOCO_EVALUATE_COMMAND, value: {{ toJson . }}}
  - {name: HOME, value: /tmp}
  {{- end }}
  {{- with .Values.evaluator.uploadTo }}
  - {name: DILOCO_UPLOAD_TO, value: {{ quote . }}}
  {{- end }}
  {{- if or .Values.command .Values.evaluator.command }}
  - {name: USER, value: diloco}
  {{- end }}
  {{- include "diloco.tlsVariables" (list . "/etc/diloco/tls") | nindent 2 }}
readinessProbe:
  exec:
    command: [diloco-health, writing, /var/lib/diloco/run, --name=evaluator]
  initialDelaySeconds: 10
  periodSeconds: 20
  timeoutSeconds: 15
  failureThreshold: 3
resources:
  {{- include "diloco.evaluatorResources" . | nindent 2 }}
volumeMounts:
  - {name: run, mountPath: /var/lib/diloco/run}
  - {name: tmp, mountPath: /tmp}
  {{- if .Values.evaluator.command }}
  - {name: shm, mountPath: /dev/shm}
  {{- end }}
  {{- if include "diloco.hasTls" . }}
  - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
  {{- end }}
{{- end }}

{{- define "diloco.evaluatorJob" }}
{{- include "diloco.customized" (list . .Values.evaluator (include "diloco.plainEvaluatorJob" .)) }}
{{- end }}

{{- define "diloco.plainEvaluatorJob" }}
{{- $own := .Values.evaluator -}}
completionMode: Indexed
completions: 1
backoffLimitPerIndex: 50
{{ include "diloco.failurePolicy" (list "FailJob" 64 65) }}
template:
  metadata:
    labels:
      {{- include "diloco.labels" "evaluator" | nindent 6 }}
    {{- with $own.podAnnotations }}
    annotations: {{ toJson . }}
    {{- end }}
  spec:
    restartPolicy: Never
    {{- include "diloco.pod" (list . "evaluator" $own) | nindent 4 }}
    {{- if not .Values.command }}
    initContainers:
      {{- include "diloco.container" (list . $own (include "diloco.prepare" (list .Values.image (include "diloco.evaluatorResources" .)))) | nindent 6 }}
    {{- end }}
    containers:
      {{- include "diloco.container" (list . $own (include "diloco.evaluatorContainer" .)) | nindent 6 }}
    volumes:
      - name: run
        persistentVolumeClaim: {claimName: evaluator}
      - name: tmp
        emptyDir: {sizeLimit: {{ include "diloco.evaluatorScratchGi" . | mul 1024 | add 256 }}Mi}
      {{- if $own.command }}
      - name: shm
        emptyDir: {medium: Memory, sizeLimit: {{ .Values.learner.sharedMemory | quote }}}
      {{- end }}
      {{- if include "diloco.hasTls" . }}
      {{- include "diloco.certificateVolume" (list "evaluator-tls") | nindent 6 }}
      {{- end }}
      {{- range $own.volumes }}
      - {{ toJson . }}
      {{- end }}
{{- end }}

{{- if include "diloco.hasEvaluator" . }}
{{- if include "diloco.runsLearners" . }}
{{- $held := dict }}
{{- include "diloco.hold" (list . $held) }}
{{- $spec := include "diloco.evaluatorJob" $held }}
{{- $digest := print $spec (include "diloco.digest" .) | sha256sum | trunc 8 }}
# Its name follows from its content, as for the learners.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "diloco.metadata" (list . (print "evaluator-" $digest) "evaluator") | nindent 2 }}
spec:
  {{- $spec | nindent 2 }}
{{- end }}
---
# The model is written to model/ in this claim, which outlives the release.
{{- $claims := include "diloco.live" (list . "v1" "PersistentVolumeClaim") | fromJson }}
{{ include "diloco.keptClaim" (dict "root" . "name" "evaluator" "component" "evaluator" "size" .Values.evaluator.storage "value" "evaluator.storage" "live" $claims) }}
---
{{ include "diloco.serviceAccount" (list . "evaluator" .Values.evaluator) }}
{{- end }}
