{{- define "diloco.redisSet" }}
{{- $own := .Values.redis -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "diloco.metadata" (list . "redis" "redis") | nindent 2 }}
spec:
  serviceName: redis
  replicas: {{ ternary 3 1 $own.sentinel }}
  {{- if $own.sentinel }}
  # No Sentinel is ready without the others. An update waits until all of them know a new pod.
  podManagementPolicy: Parallel
  minReadySeconds: 15
  {{- end }}
  selector:
    matchLabels:
      {{- include "diloco.selector" "redis" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "diloco.labels" "redis" | nindent 8 }}
    spec:
      {{- include "diloco.pod" (list . "redis" $own) | nindent 6 }}
      affinity:
        podAntiAffinity:
          {{- if $own.sentinel }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ include "diloco.nodesOf" "redis" | fromYaml | toJson }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 20
              podAffinityTerm:
                {{- include "diloco.nodesOf" "synchronizer" | nindent 16 }}
      {{- if $own.sentinel }}
      initContainers:
        {{- include "diloco.container" (list . $own (include "diloco.hosts" (list $own.image "redis-0" "redis-1" "redis-2"))) | nindent 8 }}
      {{- end }}
      containers:
        {{- range ternary (list "diloco.replicatedRedis" "diloco.sentinel") (list "diloco.singleRedis") $own.sentinel }}
        {{- include "diloco.container" (list $ $own (include . $)) | nindent 8 }}
        {{- end }}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 32Mi}
        {{- if include "diloco.hasTls" . }}
        {{- include "diloco.certificateVolume" (list "redis-tls") | nindent 8 }}
        {{- end }}
  {{- include "diloco.claimTemplates" (list . "data" "1Gi") | nindent 2 }}
{{- end }}

{{- if include "diloco.hasRedis" . }}
{{- $own := .Values.redis }}
{{- if include "diloco.runsServers" . }}
{{ include "diloco.customized" (list . $own (include "diloco.redisSet" .)) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list . "redis" "redis") | nindent 2 }}
spec:
  selector:
    {{- include "diloco.selector" "redis" | nindent 4 }}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
{{- range until (ternary 3 0 $own.sentinel) }}
---
# Gives one pod an address that never changes.
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list $ (print "redis-" .) "redis") | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    {{- include "diloco.selector" "redis" | nindent 4 }}
    statefulset.kubernetes.io/pod-name: redis-{{ . }}
  ports:
    - {name: redis, port: 6379, targetPort: redis}
    - {name: sentinel, port: 26379, targetPort: sentinel}
{{- end }}
---
{{ include "diloco.serviceAccount" (list . "redis" $own) }}
---
# With one replica, `minAvailable: 1` would hold up every drain of its node.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "diloco.metadata" (list . "redis" "redis") | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    {{- include "diloco.components" (list "redis") | nindent 4 }}
{{- end }}
