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
  - {name: DILOCO_ADDRESS, value: {{ include "diloco.addresses" (list .root $own) | quote }}}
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
  {{- include "diloco.siteVariables" .root | nindent 2 }}
  {{- if and (include "diloco.joins" .root) (include "diloco.hasCheckpointServers" .root) }}
  - {name: CHECKPOINTS_KEY_FILE, value: {{ include "diloco.checkpointsKey" .root }}}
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
    {{- if or (include "diloco.pinsHosts" $root) $own.hostNetwork (not $v.command) }}
    initContainers:
      {{- if include "diloco.pinsHosts" $root }}
      {{- include "diloco.container" (list $root (pick $own "securityContext") (include "diloco.hosts" (list $v.image "synchronizer-0" "synchronizer-1"))) | nindent 6 }}
      {{- end }}
      {{- if $own.hostNetwork }}
      {{- include "diloco.container" (list $root (pick $own "securityContext") (include "diloco.nodeName" $v.image)) | nindent 6 }}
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
      {{- include "diloco.learnerVolume" . | nindent 6 }}
      {{- if and (include "diloco.hasCheckpointClaims" $root) (le (int $own.pods) 1) }}
      - name: diloco-checkpoints
        persistentVolumeClaim: {claimName: checkpoints-learner-{{ .index }}}
      {{- end }}
      {{- range $own.volumes }}
      - {{ toJson . }}
      {{- end }}
{{- end }}

{{- /*
The name of a learner's Job. It stays while the content does, except that a Job that has ended is
replaced, which brings back a drained or failed learner. It takes a dictionary of index, digest (of the
content), jobs (the cluster's by name) and isOver (whether the run is finished).
*/}}
{{- define "diloco.learnerJobName" }}
{{- $prefix := printf "learner-%d-" .index }}
{{- $running := "" }}
{{- $next := .digest }}
{{- range $name, $job := .jobs }}
{{- if and (hasPrefix $prefix $name) (eq (dig "annotations" "decoupled-diloco/digest" "" .metadata) $.digest) (not .metadata.deletionTimestamp) }}
{{- if and (include "diloco.hasEnded" .) (not $.isOver) }}{{ $next = sha256sum $name | trunc 8 }}{{ else }}{{ $running = $name }}{{ end }}
{{- end }}
{{- end }}
{{- $running | default (print $prefix $next) }}
{{- end }}

{{- /* Not empty if a Job of the cluster has completed or failed. */}}
{{- define "diloco.hasEnded" }}
{{- range (.status).conditions }}{{ if and (has .type (list "Complete" "Failed")) (eq .status "True") }}true{{ end }}{{ end }}
{{- end }}

{{- define "diloco.learnerDigest" }}
{{- $fields := include "diloco.learnerJob" (dict "root" . "index" 0 "job" "") }}
{{- print $fields .Values.learner.queue (include "diloco.digest" .) | sha256sum | trunc 8 }}
{{- end }}

{{- if include "diloco.hasLearners" . }}
{{- $held := dict }}
{{- include "diloco.hold" (list . $held) }}
{{- $digests := list (include "diloco.learnerDigest" .) (include "diloco.learnerDigest" $held) }}
{{- $claims := include "diloco.live" (list . "v1" "PersistentVolumeClaim") | fromJson }}
{{- $jobs := include "diloco.live" (list . "batch/v1" "Job") | fromJson }}
{{- $isOver := (include "diloco.storedRun" . | default "{}" | fromJson).finished }}
{{- range $index := get (include "diloco.datacenters" . | fromJson) .Values.datacenter | int | until }}
{{- $root := ternary $ $held (eq $index 0) }}
{{- $digest := index $digests (min $index 1) }}
{{- $own := $root.Values.learner }}
{{- if include "diloco.hasCheckpointClaims" $root }}
---
{{- /* A claim cannot shrink again, so it keeps its size during a trial. */}}
{{ include "diloco.keptClaim" (dict "root" $ "name" (print "checkpoints-learner-" $index) "component" "learner" "size" $held.Values.checkpoints.storage "value" "checkpoints.storage" "live" $claims) }}
{{- end }}
{{- if include "diloco.runsLearners" $ }}
{{- $name := include "diloco.learnerJobName" (dict "index" $index "digest" $digest "jobs" $jobs "isOver" $isOver) }}
---
# Each learner is a Job, because Kueue admits and evicts whole Jobs. A Job is immutable, so its name
# follows from its content. An upgrade creates the new Job and deletes the old one.
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "diloco.metadata" (list $ $name "learner") | nindent 2 }}
    decoupled-diloco/learner-index: "{{ $index }}"
    {{- with $own.queue }}
    # Kueue's webhook suspends the Job. `suspend: true` here would stop it again at every upgrade.
    kueue.x-k8s.io/queue-name: {{ quote . }}
    {{- end }}
  annotations: {decoupled-diloco/digest: {{ quote $digest }}}
spec:
  completions: {{ $own.pods | default 1 | int }}
  parallelism: {{ $own.pods | default 1 | int }}
  {{- include "diloco.learnerJob" (dict "root" $root "index" $index "job" $name) | nindent 2 }}
{{- end }}
{{- end }}
---
{{ include "diloco.serviceAccount" (list . "learner" .Values.learner) }}
{{- if include "diloco.anyLearner" (list . "diloco.hasSeveralPods") }}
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
