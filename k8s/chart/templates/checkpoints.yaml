{{- /*
The pods of a Job cannot have a claim each, and few storage classes let them share one. So a small
server holds the claim of an island of several pods. The templates take `root` and the learner's `index`.
*/}}
{{- define "diloco.checkpointsContainer" }}
{{- $v := .root.Values -}}
name: checkpoints
image: {{ $v.image | quote }}
command: [diloco-learner, serve-checkpoints]
args:
  - /var/lib/diloco/checkpoints
  - {{ ternary (print "--key=" (include "diloco.checkpointsKey" .root)) "--insecure" (not (empty (include "diloco.hasTls" .root))) }}
ports:
  - {name: checkpoints, containerPort: 8090}
{{- range list "startupProbe" "readinessProbe" "livenessProbe" }}
{{ . }}:
  tcpSocket: {port: checkpoints}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 30
{{- end }}
{{- /* An upgrade stops this pod together with the island, which then writes its last checkpoint. */}}
lifecycle:
  preStop:
    exec: {command: [sleep, "{{ int $v.learner.stopTimeoutSeconds }}"]}
resources:
  requests: {cpu: 100m, memory: 1Gi, ephemeral-storage: 16Mi}
  limits: {cpu: "2", memory: 1Gi, ephemeral-storage: 64Mi}
volumeMounts:
  - {name: checkpoints, mountPath: /var/lib/diloco/checkpoints}
  - {name: tmp, mountPath: /tmp}
  {{- if include "diloco.hasTls" .root }}
  - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
  {{- end }}
{{- end }}

{{- define "diloco.checkpointsDeployment" }}
{{- $v := .root.Values }}
{{- $own := pick $v.learner "nodeSelector" "tolerations" "gpus" }}
{{- $_ := set $own "graceSeconds" (add 10 (int $v.learner.stopTimeoutSeconds)) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "diloco.metadata" (list .root (print "checkpoints-" .index) "checkpoints") | nindent 2 }}
spec:
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "diloco.selector" "checkpoints" | nindent 6 }}
      decoupled-diloco/learner-index: "{{ .index }}"
  template:
    metadata:
      labels:
        {{- include "diloco.labels" "checkpoints" | nindent 8 }}
        decoupled-diloco/learner-index: "{{ .index }}"
    spec:
      {{- include "diloco.pod" (list .root "checkpoints" $own) | nindent 6 }}
      containers:
        {{- include "diloco.container" (list .root dict (include "diloco.checkpointsContainer" .)) | nindent 8 }}
      volumes:
        - name: checkpoints
          persistentVolumeClaim: {claimName: checkpoints-learner-{{ .index }}}
        - name: tmp
          emptyDir: {sizeLimit: 16Mi}
        {{- include "diloco.learnerVolume" . | nindent 8 }}
{{- end }}

{{- if include "diloco.anyLearner" (list . "diloco.hasCheckpointServers") }}
{{- $held := dict }}
{{- include "diloco.hold" (list . $held) }}
{{- range $index := get (include "diloco.datacenters" . | fromJson) .Values.datacenter | int | until }}
{{- $root := ternary $ $held (eq $index 0) }}
{{- if include "diloco.hasCheckpointServers" $root }}
{{- if include "diloco.runsLearners" $ }}
---
{{ include "diloco.customized" (list $root dict (include "diloco.checkpointsDeployment" (dict "root" $root "index" $index))) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list $ (print "checkpoints-" $index) "checkpoints") | nindent 2 }}
spec:
  # Also while the pod is terminating.
  publishNotReadyAddresses: true
  selector:
    {{- include "diloco.selector" "checkpoints" | nindent 4 }}
    decoupled-diloco/learner-index: "{{ $index }}"
  ports:
    - {name: checkpoints, port: 8090, targetPort: checkpoints}
{{- end }}
{{- end }}
---
{{ include "diloco.serviceAccount" (list . "checkpoints" dict) }}
{{- end }}
