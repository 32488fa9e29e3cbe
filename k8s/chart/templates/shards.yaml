{{- define "diloco.shardContainer" -}}
name: shard
image: {{ include "diloco.synchronizerImage" . | quote }}
command: [diloco-synchronizer, shard]
env:
  - {name: DILOCO_ADDRESS, value: "0.0.0.0:50051"}
  {{- /* For probes, which have no certificate. */}}
  - {name: DILOCO_HEALTH_ADDRESS, value: "0.0.0.0:50052"}
  - {name: DILOCO_STORE, value: /var/lib/diloco/state/store}
  - {name: OMP_NUM_THREADS, value: "1"}
  {{- include "diloco.tlsVariables" (list . "/etc/diloco/tls") | nindent 2 }}
  {{- if include "diloco.hasTls" . }}
  - {name: DILOCO_DENIED_FILE, value: /etc/diloco/denied/names}
  {{- end }}
ports:
  - {name: grpc, containerPort: 50051}
startupProbe:
  grpc: {port: 50052}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 120
readinessProbe:
  grpc: {port: 50052}
  {{- /*
  Longer than the synchronizer's probe needs to notice the restart, so that the disruption budget
  never counts both as ready too early.
  */}}
  initialDelaySeconds: 20
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 3
livenessProbe:
  grpc: {port: 50052}
  periodSeconds: 20
  timeoutSeconds: 10
  failureThreshold: 6
resources:
  requests: {cpu: 500m, memory: 1536Mi, ephemeral-storage: 64Mi}
  limits: {cpu: "2", memory: 1536Mi, ephemeral-storage: 4Gi}
volumeMounts:
  - {name: state, mountPath: /var/lib/diloco/state}
  - {name: tmp, mountPath: /tmp}
  {{- if include "diloco.hasTls" . }}
  - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
  - {name: denied, mountPath: /etc/diloco/denied, readOnly: true}
  {{- end }}
{{- end }}

{{- /* Arguments: the root context, the shards' values, and their synchronizer. */}}
{{- define "diloco.shardSet" }}
{{- $root := index . 0 }}
{{- $own := index . 1 }}
{{- $of := index . 2 }}
{{- $other := ternary "synchronizer-1" "synchronizer-0" (eq $of "synchronizer-0") }}
{{- $name := print $of "-shard" -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "diloco.metadata" (list $root $name "shard") | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int $root.Values.synchronizer.shards }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "diloco.selector" "shard" | nindent 6 }}
      decoupled-diloco/shard-of: {{ $of }}
  template:
    metadata:
      labels:
        {{- include "diloco.labels" "shard" | nindent 8 }}
        decoupled-diloco/shard-of: {{ $of }}
    spec:
      {{- include "diloco.pod" (list $root "shard" $own) | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- /* Merging pauses while a lost node holds parts of both replicas. */}}
            {{- range list "decoupled-diloco/shard-of" "statefulset.kubernetes.io/pod-name" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchExpressions:
                    - {key: {{ . }}, operator: In, values: [{{ $other }}]}
            {{- end }}
            {{- /* A shard adds bandwidth only with a link of its own. */}}
            - weight: 20
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchExpressions:
                    - {key: decoupled-diloco/shard-of, operator: Exists}
      containers:
        {{- include "diloco.container" (list $root $own (include "diloco.shardContainer" $root)) | nindent 8 }}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
        {{- if include "diloco.hasTls" $root }}
        - name: denied
          configMap: {name: denied}
        {{- include "diloco.certificateVolume" (list (print $name "-tls")) | nindent 8 }}
        {{- end }}
        {{- range $own.volumes }}
        - {{ toJson . }}
        {{- end }}
  {{- include "diloco.claimTemplates" (list $root "state" $root.Values.synchronizer.shardStorage) | nindent 2 }}
{{- end }}

{{- if and (include "diloco.hasSynchronizers" .) (include "diloco.hasShards" .) }}
{{- $own := pick .Values.synchronizer "resources" "nodeSelector" "tolerations" "graceSeconds" "podLabels" }}
{{- $_ := set $own "podSpec" (omit (.Values.synchronizer.podSpec | default dict) "containers" "initContainers") }}
{{- with .Values.synchronizer.shardEnv }}{{ $_ := set $own "env" . }}{{ end }}
{{- with .Values.synchronizer.shardResources }}{{ $_ := set $own "resources" . }}{{ end }}
{{- if include "diloco.snapshots" . }}
{{- /* Shards write their parts of a snapshot, with the synchronizer's credentials and volumes. */}}
{{- $own = merge $own (pick .Values.synchronizer "envFrom" "volumes" "volumeMounts" "serviceAccountAnnotations") }}
{{- $given := list }}
{{- range $own.env }}{{ $given = append $given .name }}{{ end }}
{{- range .Values.synchronizer.env }}
{{- if not (or (hasPrefix "DILOCO_" .name) (has .name $given)) }}{{ $_ := set $own "env" (append ($own.env | default list) .) }}{{ end }}
{{- end }}
{{- end }}
{{- range $of := include "diloco.ownSynchronizers" . | fromJsonArray }}
{{- $name := print $of "-shard" }}
{{- if include "diloco.isRouted" $ }}
{{- range include "diloco.shardsOf" (list $ $of) | fromJsonArray }}
---
# Gives one pod an address that never changes, and a name that other clusters can have too.
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list $ . "shard") | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    {{- include "diloco.selector" "shard" | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ . }}
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
{{- end }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list $ $name "shard") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "diloco.selector" "shard" | nindent 4 }}
    decoupled-diloco/shard-of: {{ $of }}
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
{{- if include "diloco.runsServers" $ }}
---
{{ include "diloco.customized" (list $ $own (include "diloco.shardSet" (list $ $own $of))) }}
{{- end }}
{{- end }}
---
{{ include "diloco.serviceAccount" (list . "shard" $own) }}
{{- end }}
