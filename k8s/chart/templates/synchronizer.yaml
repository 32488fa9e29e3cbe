{{- define "diloco.synchronizerImage" }}
{{- $held := dict }}
{{- include "diloco.hold" (list . $held) }}
{{- .Values.synchronizer.image | default $held.Values.image }}
{{- end }}

{{- /*
Enough for 45M parameters; docs/scale-out.md has the formulas. The request equals the limit, so that
a node's memory pressure does not evict the leader.
*/}}
{{- define "diloco.synchronizerResources" -}}
requests: {cpu: 500m, memory: 1536Mi, ephemeral-storage: 512Mi}
limits: {cpu: "2", memory: 1536Mi, ephemeral-storage: 4Gi}
{{- end }}

{{- /* A synchronizer needs no copy of a prepared corpus. */}}
{{- define "diloco.prepareSettings" }}
{{- $container := include "diloco.prepare" (list (include "diloco.synchronizerImage" .) (include "diloco.synchronizerResources" .)) | fromYaml }}
{{- if (.Values.trainer).data }}
{{- $_ := set $container "command" (append $container.command "--settings-only") }}
{{- end }}
{{- toYaml $container }}
{{- end }}

{{- define "diloco.redisVariables" }}
{{- $external := .Values.redis.external }}
{{- if $external.url -}}
- {name: DILOCO_REDIS, value: {{ quote $external.url }}}
{{- if $external.passwordSecret }}
- {name: DILOCO_REDIS_PASSWORD_FILE, value: /etc/diloco/redis-password/password}
{{- end }}
{{- if $external.tlsSecret }}
- {name: DILOCO_REDIS_CA, value: /etc/diloco/redis-tls/ca.crt}
{{- if $external.clientCertificate }}
- {name: DILOCO_REDIS_CERT, value: /etc/diloco/redis-tls/tls.crt}
- {name: DILOCO_REDIS_KEY, value: /etc/diloco/redis-tls/tls.key}
{{- end }}
{{- end }}
{{- else }}
{{- $tls := include "diloco.hasTls" . -}}
# In the URL, a password could not have characters such as / and #.
- {name: DILOCO_REDIS_PASSWORD_FILE, value: /etc/diloco/key/redis-password}
- name: DILOCO_REDIS
  {{- if .Values.redis.sentinel }}
  value: redis{{ if $tls }}s{{ end }}+sentinel://synchronizer@redis-0:26379,redis-1:26379,redis-2:26379/diloco
  {{- else }}
  value: {{ if $tls }}rediss://synchronizer@{{ else }}redis://{{ end }}redis:6379
  {{- end }}
{{- if $tls }}
- {name: DILOCO_REDIS_CERT, value: /etc/diloco/tls/$(POD_NAME)/tls.crt}
- {name: DILOCO_REDIS_KEY, value: /etc/diloco/tls/$(POD_NAME)/tls.key}
- {name: DILOCO_REDIS_CA, value: /etc/diloco/tls/$(POD_NAME)/ca.crt}
{{- end }}
{{- end }}
{{- end }}

{{- define "diloco.synchronizerContainer" }}
{{- $external := .Values.redis.external }}
{{- $third := "" }}
{{- if include "diloco.standbyDatacenter" . }}
{{- $third = ternary ",synchronizer-2:50051" ",synchronizer-1:50051" (eq .Values.role "hub") }}
{{- end -}}
name: synchronizer
image: {{ include "diloco.synchronizerImage" . | quote }}
command: [sh, -c]
args:
  - |
    case "$POD_NAME" in
      *-0) peer="${POD_NAME%-0}-1" ;;
      *) peer="${POD_NAME%-*}-0" ;;
    esac
    exec diloco-synchronizer serve \
      --config=/var/lib/diloco/run/synchronizer.toml \
      --trainer-json-file=/var/lib/diloco/run/trainer.json \
      --advertise="$POD_NAME:50051" --peers="$peer:50051{{ $third }}"
env:
  - name: POD_NAME
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
  {{- /* For the status, which warns while both synchronizers share a node. */}}
  - name: KUBERNETES_NODE_NAME
    valueFrom:
      fieldRef: {fieldPath: spec.nodeName}
  - {name: DILOCO_ADDRESS, value: "0.0.0.0:50051"}
  - {name: DILOCO_HTTP_ADDRESS, value: "0.0.0.0:8080"}
  - {name: DILOCO_STORE, value: /var/lib/diloco/state/store}
  - {name: DILOCO_JOURNAL, value: /var/lib/diloco/state/journal.jsonl}
  - {name: DILOCO_KEY_FILE, value: /etc/diloco/key/key}
  - {name: DILOCO_MAX_STAGED_MB, value: "512"}
  {{- with include "diloco.snapshots" . }}
  - {name: DILOCO_SNAPSHOTS, value: {{ quote . }}}
  {{- end }}
  - {name: OMP_NUM_THREADS, value: "1"}
  {{- if include "diloco.enrols" . }}
  {{- /* With the authority, it issues certificates to the sites that join, and to itself. */}}
  - {name: DILOCO_AUTHORITY, value: /etc/diloco/tls/authority}
  {{- with append (.Values.hub.addresses | default list) .Values.standby.address | compact }}
  - {name: DILOCO_TLS_HOSTS, value: {{ uniq . | join "," | quote }}}
  {{- end }}
  {{- else }}
  {{- include "diloco.tlsVariables" (list . "/etc/diloco/tls/$(POD_NAME)") | nindent 2 }}
  {{- end }}
  {{- if include "diloco.hasTls" . }}
  - {name: DILOCO_DENIED_FILE, value: /etc/diloco/denied/names}
  - {name: DILOCO_HTTP_INSECURE, value: "true"}
  {{- end }}
  {{- include "diloco.redisVariables" . | nindent 2 }}
  {{- if include "diloco.hasShards" . }}
  {{- $domain := ternary ".$(POD_NAME)-shard" "" (empty (include "diloco.isRouted" .)) }}
  - name: DILOCO_SHARD_ADDRESSES
    value: {{ range until (int .Values.synchronizer.shards) }}{{ if . }},{{ end }}$(POD_NAME)-shard-{{ . }}{{ $domain }}:50051{{ end }}
  {{- end }}
ports:
  - {name: grpc, containerPort: 50051}
  - {name: http, containerPort: 8080}
{{- /*
Liveness passes from the first second, even while a large store is loading. It checks neither Redis
nor the disk, since a restart mends neither. The leader and an in-sync standby are ready, unless their
disk hangs. A drain or an update waits for that before it takes the other pod.
*/}}
startupProbe:
  httpGet: {path: /healthz, port: http}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 120
readinessProbe:
  httpGet: {path: /readyz, port: http}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 3
livenessProbe:
  httpGet: {path: /healthz, port: http}
  periodSeconds: 20
  timeoutSeconds: 10
  failureThreshold: 6
resources:
  {{- include "diloco.synchronizerResources" . | nindent 2 }}
volumeMounts:
  - {name: state, mountPath: /var/lib/diloco/state}
  - {name: run, mountPath: /var/lib/diloco/run}
  - {name: key, mountPath: /etc/diloco/key, readOnly: true}
  - {name: tmp, mountPath: /tmp}
  {{- if include "diloco.hasTls" . }}
  - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
  - {name: denied, mountPath: /etc/diloco/denied, readOnly: true}
  {{- end }}
  {{- if and $external.url $external.passwordSecret }}
  - {name: redis-password, mountPath: /etc/diloco/redis-password, readOnly: true}
  {{- end }}
  {{- if and $external.url $external.tlsSecret }}
  - {name: redis-tls, mountPath: /etc/diloco/redis-tls, readOnly: true}
  {{- end }}
{{- end }}

{{- define "diloco.synchronizerSet" }}
{{- include "diloco.customized" (list . .Values.synchronizer (include "diloco.plainSynchronizerSet" .)) }}
{{- end }}

{{- define "diloco.plainSynchronizerSet" }}
{{- $own := .Values.synchronizer }}
{{- $external := .Values.redis.external -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "diloco.metadata" (list . "synchronizer" "synchronizer") | nindent 2 }}
  annotations:
    decoupled-diloco/settings: {{ include "diloco.digest" . | quote }}
    {{- with include "diloco.restore" . }}
    decoupled-diloco/restore: {{ quote . }}
    {{- end }}
spec:
  serviceName: synchronizer
  {{- if include "diloco.hasStandby" . }}
  replicas: 1
  ordinals: {start: 2}
  {{- else }}
  replicas: 2
  {{- end }}
  {{- /* After a cold start, neither leads or is ready before it has heard from the other, so both start at once. */}}
  podManagementPolicy: Parallel
  {{- /* A rolling update replaces the second pod only after the first has stayed in sync. */}}
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "diloco.selector" "synchronizer" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "diloco.labels" "synchronizer" | nindent 8 }}
      {{- with $own.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "diloco.pod" (list . "synchronizer" $own) | nindent 6 }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            {{- $term := include "diloco.nodesOf" "synchronizer" | fromYaml }}
            {{- if not .Values.redis.sentinel }}
            {{- /*
            A cluster may have only one node for both. Once they have run on two, the caretaker labels
            them, so that a drained one waits for another node instead of joining its peer for good.
            */}}
            {{- $_ := set $term.labelSelector.matchLabels "decoupled-diloco/apart" "true" }}
            {{- end }}
            - {{ toJson $term }}
          {{- /* A lost node should take only one synchronizer, or Redis. */}}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- include "diloco.nodesOf" "synchronizer" | nindent 16 }}
            - weight: 20
              podAffinityTerm:
                {{- include "diloco.nodesOf" "redis" | nindent 16 }}
      topologySpreadConstraints:
        {{- /* On separate nodes, as long as there are two that take pods. */}}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "diloco.selector" "synchronizer" | nindent 14 }}
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "diloco.selector" "synchronizer" | nindent 14 }}
      initContainers:
        {{- include "diloco.container" (list . $own (include "diloco.prepareSettings" .)) | nindent 8 }}
        {{- if include "diloco.restore" . }}
        {{- include "diloco.container" (list . $own (include "diloco.restoreContainer" .)) | nindent 8 }}
        {{- end }}
      containers:
        {{- include "diloco.container" (list . $own (include "diloco.synchronizerContainer" .)) | nindent 8 }}
      volumes:
        - name: run
          emptyDir: {sizeLimit: 1Gi}
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
        - name: key
          secret:
            secretName: {{ include "diloco.secretName" . }}
            defaultMode: 288 # 0440
            items:
              - {key: key, path: key}
              {{- if not $external.url }}
              - {key: redis-password, path: redis-password}
              {{- end }}
        {{- if include "diloco.hasTls" . }}
        - name: denied
          configMap: {name: denied}
        - name: tls
          projected:
            defaultMode: 288
            sources:
              {{- range include "diloco.ownSynchronizers" . | fromJsonArray }}
              - secret:
                  name: {{ . }}-tls
                  items:
                    - {key: tls.crt, path: {{ . }}/tls.crt}
                    - {key: tls.key, path: {{ . }}/tls.key}
                    - {key: ca.crt, path: {{ . }}/ca.crt}
              {{- end }}
              {{- if include "diloco.enrols" . }}
              - secret:
                  name: authority
                  items:
                    - {key: ca.crt, path: authority/ca.crt}
                    - {key: ca.key, path: authority/ca.key}
              {{- end }}
        {{- end }}
        {{- if and $external.url $external.passwordSecret }}
        - name: redis-password
          secret:
            secretName: {{ $external.passwordSecret }}
            defaultMode: 288
            items:
              - {key: password, path: password}
        {{- end }}
        {{- if and $external.url $external.tlsSecret }}
        - name: redis-tls
          secret: {secretName: {{ $external.tlsSecret }}, defaultMode: 288}
        {{- end }}
        {{- range $own.volumes }}
        - {{ toJson . }}
        {{- end }}
  {{- include "diloco.claimTemplates" (list . "state" $own.storage) | nindent 2 }}
{{- end }}

{{- if include "diloco.hasSynchronizers" . }}
{{- $own := .Values.synchronizer }}
{{- if include "diloco.runsServers" . }}
{{ include "diloco.synchronizerSet" . }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list . "synchronizer" "synchronizer") | nindent 2 }}
    decoupled-diloco/scrape: "true"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "diloco.selector" "synchronizer" | nindent 4 }}
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
    - {name: http, port: 8080, targetPort: http}
{{- range $name := include "diloco.ownSynchronizers" . | fromJsonArray }}
---
# Clients ask each synchronizer whether it leads, so each has a Service, also while it is not ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list $ $name "synchronizer") | nindent 2 }}
  {{- if and (eq $.Values.role "hub") $.Values.hub.serviceAnnotations }}
  annotations: {{ toJson $.Values.hub.serviceAnnotations | replace "{name}" $name }}
  {{- end }}
spec:
  {{- if and (eq $.Values.role "hub") (eq $.Values.hub.serviceType "LoadBalancer") }}
  type: LoadBalancer
  externalTrafficPolicy: Local
  {{- end }}
  publishNotReadyAddresses: true
  selector:
    {{- include "diloco.selector" "synchronizer" | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $name }}
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
{{- end }}
---
{{ include "diloco.serviceAccount" (list . "synchronizer" $own) }}
---
# One budget covers synchronizers and shards. A synchronizer is not ready until its shards have caught
# up, so a drain leaves the other replica alone until then. A pod that is not ready holds up no drain.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "diloco.metadata" (list . "synchronizer" "synchronizer") | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    {{- include "diloco.components" (list "synchronizer" (ternary "shard" "" (gt (int $own.shards) 1))) | nindent 4 }}
{{- end }}
