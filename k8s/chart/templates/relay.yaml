{{- define "diloco.relayContainer" -}}
name: relay
image: {{ include "diloco.synchronizerImage" . | quote }}
command: [diloco, relay]
args:
  - --site={{ .Values.datacenter }}
  - --synchronizer={{ include "diloco.addresses" (list . .Values.relay) }}
  - --address=0.0.0.0:50071
  - --advertise=$(POD_NAME):50071
env:
  - name: POD_NAME
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
  - {name: DILOCO_HEALTH_ADDRESS, value: "0.0.0.0:50052"}
  - {name: OMP_NUM_THREADS, value: "1"}
  {{- include "diloco.siteVariables" . | nindent 2 }}
  {{- if include "diloco.hasTls" . }}
  - {name: DILOCO_DENIED_FILE, value: /etc/diloco/denied/names}
  {{- end }}
ports:
  - {name: grpc, containerPort: 50071}
# The probes do not depend on the hub, because no restart would bring it back.
startupProbe:
  grpc: {port: 50052}
  periodSeconds: 5
  timeoutSeconds: 5
  failureThreshold: 120
readinessProbe:
  grpc: {port: 50052}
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
  limits: {cpu: "2", memory: 1536Mi, ephemeral-storage: 512Mi}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
  {{- if include "diloco.hasTls" . }}
  - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
  - {name: denied, mountPath: /etc/diloco/denied, readOnly: true}
  {{- end }}
{{- end }}

{{- define "diloco.relaySet" }}
{{- include "diloco.customized" (list . .Values.relay (include "diloco.plainRelaySet" .)) }}
{{- end }}

{{- define "diloco.plainRelaySet" }}
{{- $own := .Values.relay }}
{{- $name := print "relay-" .Values.datacenter -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "diloco.metadata" (list . $name "relay") | nindent 2 }}
spec:
  serviceName: {{ $name }}
  replicas: {{ int .Values.relay.replicas }}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "diloco.selector" "relay" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "diloco.labels" "relay" | nindent 8 }}
        decoupled-diloco/datacenter: {{ quote .Values.datacenter }}
      {{- with $own.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "diloco.pod" (list . "relay" $own) | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- include "diloco.nodesOf" "relay" | nindent 16 }}
      containers:
        {{- include "diloco.container" (list . $own (include "diloco.relayContainer" .)) | nindent 8 }}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
        {{- if include "diloco.hasTls" . }}
        - name: denied
          configMap: {name: denied}
        {{- if include "diloco.joins" . }}
        {{- include "diloco.codeVolume" "relay-code" | nindent 8 }}
        {{- else }}
        {{- include "diloco.certificateVolume" (list (print $name "-tls")) | nindent 8 }}
        {{- end }}
        {{- end }}
        {{- range $own.volumes }}
        - {{ toJson . }}
        {{- end }}
{{- end }}

{{- if include "diloco.hasRelay" . }}
{{- $name := print "relay-" .Values.datacenter }}
{{- if include "diloco.runsServers" . }}
{{ include "diloco.relaySet" . }}
{{- end }}
{{- range $service := prepend (include "diloco.relayHosts" (list . .Values.datacenter) | fromJsonArray) $name }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list $ $service "relay") | nindent 2 }}
spec:
  # The leader sends learners to a relay as soon as that connects, which precedes its readiness.
  publishNotReadyAddresses: true
  {{- if eq $service $name }}
  clusterIP: None
  {{- end }}
  selector:
    {{- include "diloco.selector" "relay" | nindent 4 }}
    {{- if ne $service $name }}
    # This Service's address outlives the pod, so learners need not wait for a cached one to expire.
    statefulset.kubernetes.io/pod-name: {{ $service }}
    {{- end }}
  ports:
    - {name: grpc, port: 50071, targetPort: grpc}
{{- end }}
---
{{ include "diloco.serviceAccount" (list . "relay" .Values.relay) }}
{{- end }}
