{{/* GiB in /tmp beyond small files: a downloaded checkpoint, and a command's compiled kernels. */}}
{{- define "diloco.tmpGi" }}
{{- add (include "diloco.downloadGi" .) (ternary (int .Values.learner.compileCacheGi) 0 (not (empty .Values.command)) | int) }}
{{- end }}

{{- define "diloco.cpuLearnerResources" -}}
requests: {cpu: 500m, memory: 1536Mi, ephemeral-storage: 512Mi}
limits: {cpu: "2", memory: 1536Mi, ephemeral-storage: {{ add 1 .Values.learner.scratchGi (include "diloco.tmpGi" .) }}Gi}
{{- end }}

{{- define "diloco.learnerResources" }}
{{- $own := .Values.learner }}
{{- if $own.gpus -}}
requests: {cpu: "{{ mul 4 $own.gpus }}", memory: {{ mul 8 $own.gpus }}Gi, ephemeral-storage: 1Gi}
limits: {cpu: "{{ mul 8 $own.gpus }}", memory: {{ mul 8 $own.gpus }}Gi, ephemeral-storage: {{ add 2 $own.scratchGi (include "diloco.tmpGi" .) }}Gi}
{{- else -}}
{{ include "diloco.cpuLearnerResources" . }}
{{- end }}
{{- end }}

{{- /*
The templates below take a dictionary:
  root      the root context
  index     the learner's number in its datacenter
  job       the Job's name
*/}}

{{- /* Waits for the certificate, because a learner would fail permanently without it. */}}
{{- define "diloco.certificateContainer" }}
{{- $v := .root.Values -}}
name: certificate
image: {{ $v.image | quote }}
command: [sh, -c]
args:
  - |
    {{- if eq $v.tls.mode "secrets" }}
    until [ -s "/etc/diloco/tls/{{ $v.datacenter }}-$LEARNER_INDEX.crt" ]; do
      echo "Secret {{ $v.datacenter }}-learners-tls has no certificate for {{ $v.datacenter }}-$LEARNER_INDEX yet"
    {{- else }}
    until [ -s "/etc/diloco/tls/$LEARNER_INDEX/tls.crt" ]; do
      echo "Secret learner-tls-$LEARNER_INDEX is not there yet, or its files are not"
    {{- end }}
      sleep 10
    done
env:
  - {name: LEARNER_INDEX, value: "{{ .index }}"}
resources:
  requests: {cpu: 10m, memory: 32Mi, ephemeral-storage: 16Mi}
  limits: {cpu: 100m, memory: 32Mi, ephemeral-storage: 16Mi}
volumeMounts:
  - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{- define "diloco.learnerContainer" }}
{{- $v := .root.Values }}
{{- $own := $v.learner }}
{{- $isSpread := gt (int $own.pods) 1 }}
{{- /* A node's own programs, such as NodeLocal DNSCache, often listen on 8080. */}}
{{- $metricsPort := ternary 29480 8080 (empty $own.hostNetwork | not) -}}
name: learner
image: {{ $v.image | quote }}
command: [diloco-learner, train]
env:
  - {name: LEARNER_INDEX, value: "{{ .index }}"}
  - {name: DILOCO_LEARNER_ID, value: "{{ $v.datacenter }}-$(LEARNER_INDEX)"}
  - {name: DILOCO_ADDRESS, value: {{ include "diloco.addresses" .root | quote }}}
  {{- if include "diloco.hasRelay" .root }}
  - {name: DILOCO_SITE, value: {{ quote $v.datacenter }}}
  {{- end }}
  - {name: DILOCO_RUN_DIR, value: /var/lib/diloco/run}
  - {name: DILOCO_METRICS_ADDRESS, value: "0.0.0.0:{{ $metricsPort }}"}
  {{- /* `diloco drain` then completes the learner's Job, instead of failing it. */}}
  - {name: DILOCO_DRAINED_EXIT_CODE, value: "0"}
  {{- include "diloco.stateVariables" .root | nindent 2 }}
  - {name: OMP_NUM_THREADS, value: "1"}
  {{- if include "diloco.pinsHosts" .root }}
  # The C library's resolver never asks DNS about a name that is in /etc/hosts.
  - {name: GRPC_DNS_RESOLVER, value: native}
  {{- end }}
  {{- if $own.gpus }}
  - {name: DILOCO_DEVICE, value: cuda}
  {{- end }}
  {{- if eq $v.tls.mode "secrets" }}
  - {name: DILOCO_TLS_CERT, value: /etc/diloco/tls/$(DILOCO_LEARNER_ID).crt}
  - {name: DILOCO_TLS_KEY, value: /etc/diloco/tls/$(DILOCO_LEARNER_ID).key}
  - {name: DILOCO_TLS_CA, value: /etc/diloco/tls/ca.crt}
  {{- else }}
  {{- include "diloco.tlsVariables" (list .root "/etc/diloco/tls/$(LEARNER_INDEX)") | nindent 2 }}
  {{- end }}
  {{- if include "diloco.hasTls" .root }}
  - {name: DILOCO_HTTP_INSECURE, value: "true"}
  {{- end }}
  {{- if $v.command }}
  # The image may have no account for this user, and PyTorch asks for its name.
  - {name: USER, value: diloco}
  - {name: HOME, value: /var/lib/diloco/run}
  # Inductor caches in /tmp by itself. These two would otherwise fill HOME.
  - {name: TRITON_CACHE_DIR, value: /tmp/triton}
  - {name: CUDA_CACHE_PATH, value: /tmp/cuda}
  # torchrun reads these in place of its flags.
  - {name: PET_NPROC_PER_NODE, value: "{{ $own.processes | default $own.gpus | default 1 | int }}"}
  {{- if $isSpread }}
  - {name: PET_NNODES, value: "{{ int $own.pods }}"}
  - name: PET_NODE_RANK
    valueFrom:
      fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
  - {name: PET_MASTER_ADDR, value: "{{ .job }}-0.learner"}
  {{- if include "diloco.isElastic" .root }}
  - {name: DILOCO_MIN_NODES, value: "{{ int $own.minPods }}"}
  {{- end }}
  {{- end }}
  - {name: DILOCO_COMMAND, value: {{ include "diloco.command" .root | toJson }}}
  {{- with $v.integration }}
  - {name: DILOCO_INTEGRATION, value: {{ . }}}
  {{- end }}
  {{- end }}
ports:
  - {name: metrics, containerPort: {{ $metricsPort }}}
  {{- if and $own.hostNetwork $v.command }}
  # The scheduler then avoids nodes on which another pod has torchrun's port.
  - {name: rendezvous, containerPort: 29500}
  {{- end }}
{{- /*
Ready means a recent step. There is no liveness probe: a partitioned learner waits when its leased
data runs out, and a restart would discard its work.
*/}}
readinessProbe:
  exec:
    command:
      - sh
      - -c
      # Only an island's first pod writes a journal.
      - {{ if $isSpread }}test "$PET_NODE_RANK" != 0 || {{ end }}diloco-health writing /var/lib/diloco/run --name="$DILOCO_LEARNER_ID" --max-age={{ int $own.maxStepSeconds }} --stepped
  initialDelaySeconds: 10
  periodSeconds: 20
  timeoutSeconds: 15
  failureThreshold: 3
resources:
  {{- include "diloco.learnerResources" .root | nindent 2 }}
volumeMounts:
  - {name: run, mountPath: /var/lib/diloco/run}
  - {name: tmp, mountPath: /tmp}
  {{- if include "diloco.hasTls" .root }}
  - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
  {{- end }}
  {{- if or (include "diloco.pinsHosts" .root) $own.hostNetwork }}
  - {name: tmp, mountPath: /etc/hosts, subPath: hosts, readOnly: true}
  {{- end }}
  {{- if $v.command }}
  - {name: shm, mountPath: /dev/shm}
  {{- end }}
  {{- if and (include "diloco.hasCheckpointClaims" .root) (not $isSpread) }}
  - {name: diloco-checkpoints, mountPath: {{ include "diloco.checkpoints" .root }}}
  {{- end }}
{{- end }}

{{- /* The fields of the Job that Kubernetes does not allow to change. */}}
{{- define "diloco.learnerJob" }}
{{- include "diloco.customized" (list .root .root.Values.learner (include "diloco.plainLearnerJob" .)) }}
{{- end }}

{{- define "diloco.plainLearnerJob" }}
{{- $root := .root }}
{{- $v := $root.Values }}
{{- $own := $v.learner -}}
completionMode: Indexed
backoffLimitPerIndex: 50
{{- if gt (int $own.pods) 1 }}
# An island cannot train without one of its pods.
maxFailedIndexes: 0
{{- end }}
{{- if include "diloco.isElastic" $root }}
# A pod that is away when the run ends never succeeds. The first waits for all that trained with it.
successPolicy:
  rules: [{succeededIndexes: "0"}]
{{- end }}
{{ include "diloco.failurePolicy" (list "FailIndex" 64 65 80) }}
template:
  metadata:
    labels:
      {{- include "diloco.labels" "learner" | nindent 6 }}
      decoupled-diloco/datacenter: {{ $v.datacenter | quote }}
      decoupled-diloco/learner-index: "{{ .index }}"
    {{- with $own.podAnnotations }}
    annotations: {{ toJson . }}
    {{- end }}
  spec:
    restartPolicy: Never
    {{- include "diloco.pod" (list $root "learner" $own) | nindent 4 }}
    {{- if $own.hostNetwork }}
    hostNetwork: true
    dnsPolicy: ClusterFirstWithHostNet
    {{- end }}
    {{- if gt (int $own.pods) 1 }}
    subdomain: learner
    {{- if $own.topologyKey }}
    affinity:
      podAffinity:
        requiredDuringSchedulingIgnoredDuringExecution:
          - topologyKey: {{ quote $own.topologyKey }}
            labelSelector:
              matchLabels: {batch.kubernetes.io/job-name: {{ quote .job }}}
    {{- end }}
    {{- else }}
    {{- /* For nodes without a zone, where the scheduler ignores both spread constraints below. */}}
    affinity:
      podAntiAffinity:
        preferredDuringSchedulingIgnoredDuringExecution:
          - weight: 100
            podAffinityTerm:
              {{- include "diloco.nodesOf" "learner" | nindent 14 }}
    topologySpreadConstraints:
      {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
      - maxSkew: 1
        topologyKey: {{ . }}
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels:
            {{- include "diloco.selector" "learner" | nindent 12 }}
      {{- end }}
    {{- end }}
    {{- if or (include "diloco.hasTls" $root) (include "diloco.pinsHosts" $root) $own.hostNetwork (not $v.command) }}
    initContainers:
      {{- if include "diloco.pinsHosts" $root }}
      {{- include "diloco.container" (list $root (pick $own "securityContext") (include "diloco.hosts" (list $v.image "synchronizer-0" "synchronizer-1"))) | nindent 6 }}
      {{- end }}
      {{- if $own.hostNetwork }}
      {{- include "diloco.container" (list $root (pick $own "securityContext") (include "diloco.nodeName" $v.image)) | nindent 6 }}
      {{- end }}
      {{- if include "diloco.hasTls" $root }}
      {{- include "diloco.container" (list $root (pick $own "securityContext") (include "diloco.certificateContainer" .)) | nindent 6 }}
      {{- end }}
      {{- if not $v.command }}
      {{- include "diloco.container" (list $root $own (include "diloco.prepare" (list $v.image (include "diloco.cpuLearnerResources" $root)))) | nindent 6 }}
      {{- end }}
    {{- end }}
    containers:
      {{- include "diloco.container" (list $root $own (include "diloco.learnerContainer" .)) | nindent 6 }}
    volumes:
      - name: run
        emptyDir: {sizeLimit: {{ int $own.scratchGi }}Gi}
      - name: tmp
        emptyDir: {sizeLimit: {{ include "diloco.tmpGi" $root | mul 1024 | add 256 }}Mi}
      {{- if $v.command }}
      - name: shm
        emptyDir: {medium: Memory, sizeLimit: {{ $own.sharedMemory | quote }}}
      {{- end }}
      {{- if eq $v.tls.mode "secrets" }}
      - name: tls
        secret: {secretName: {{ $v.datacenter }}-learners-tls, defaultMode: 288}
      {{- else if eq $v.tls.mode "cert-manager" }}
      - name: tls
        projected:
          defaultMode: 288 # 0440
          sources:
            {{- include "diloco.projectedCertificate" (list (print "learner-tls-" .index) .index true) | nindent 12 }}
      {{- end }}
      {{- if and (include "diloco.hasCheckpointClaims" $root) (le (int $own.pods) 1) }}
      - name: diloco-checkpoints
        persistentVolumeClaim: {claimName: checkpoints-learner-{{ .index }}}
      {{- end }}
      {{- range $own.volumes }}
      - {{ toJson . }}
      {{- end }}
{{- end }}

{{- if include "diloco.hasLearners" . }}
{{- $own := .Values.learner }}
{{- $isSpread := gt (int $own.pods) 1 }}
{{- $fields := include "diloco.learnerJob" (dict "root" . "index" 0 "job" "") }}
{{- $digest := print $fields $own.queue (include "diloco.digest" .) | sha256sum | trunc 8 }}
{{- $claims := include "diloco.live" (list . "v1" "PersistentVolumeClaim") | fromJson }}
{{- range $index := get (include "diloco.datacenters" . | fromJson) .Values.datacenter | int | until }}
{{- $name := printf "learner-%d-%s" $index $digest }}
{{- if include "diloco.hasCheckpointClaims" $ }}
---
{{ include "diloco.keptClaim" (dict "root" $ "name" (print "checkpoints-learner-" $index) "component" "learner" "size" $.Values.checkpoints.storage "value" "checkpoints.storage" "live" $claims) }}
{{- end }}
---
# Each learner is a Job, because Kueue admits and evicts whole Jobs. A Job is immutable, so its name
# follows from its content. An upgrade creates the new Job and deletes the old one.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "diloco.metadata" (list $ $name "learner") | nindent 2 }}
    {{- with $own.queue }}
    # Kueue's webhook suspends the Job. `suspend: true` here would stop it again at every upgrade.
    kueue.x-k8s.io/queue-name: {{ quote . }}
    {{- end }}
spec:
  completions: {{ $own.pods | default 1 | int }}
  parallelism: {{ $own.pods | default 1 | int }}
  {{- include "diloco.learnerJob" (dict "root" $ "index" $index "job" $name) | nindent 2 }}
{{- end }}
---
{{ include "diloco.serviceAccount" (list . "learner" $own) }}
{{- if $isSpread }}
---
# Gives the pods DNS names for torchrun's rendezvous, which precedes their readiness.
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list . "learner" "learner") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "diloco.selector" "learner" | nindent 4 }}
{{- end }}
{{- end }}
