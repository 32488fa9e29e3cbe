{{- /*
One load balancer for all shards of a cluster. HAProxy reads the server's name from the start of the
TLS handshake and passes the bytes on. It holds no key, so TLS still ends at that server.
*/}}
{{- define "diloco.routerConfig" }}
{{- $routes := include "diloco.ownRoutes" . -}}
global
  log stdout format raw daemon
  # Its tables are sized by the limit on open files, which is a billion in some runtimes.
  fd-hard-limit 200000
  # A cloud's load balancer keeps sending new connections until its own check of the node fails.
  grace 30s
  # gRPC never closes a healthy connection. Clients repeat their transfers through another pod.
  hard-stop-after 5s
  tune.bufsize 65536
defaults
  mode tcp
  log global
  option tcplog
  option dontlog-normal
  option dontlognull
  # A client that learns of a lost shard at once goes to the leader at once.
  retries 0
  timeout connect 5s
  timeout client 10m
  timeout server 10m
  timeout client-fin 30s
  timeout server-fin 30s
  # The router acknowledges packets itself, so each leg needs the limit of a direct connection.
  default-server tcp-ut 15s
{{- range $name, $port := include "diloco.portsOf" $routes | fromJson }}
frontend {{ $name }}
  bind :{{ $port }} tcp-ut 15s
  tcp-request inspect-delay 10s
  tcp-request content accept if { req.ssl_hello_type 1 }
  use_backend %[req.ssl_sni,lower]:{{ $port }}
{{- end }}
# The addresses of Services never change, so they are looked up once.
{{- range $host, $ports := fromJson $routes }}
{{- range $ports }}
backend {{ $host }}:{{ . }}
  server service {{ $host }}:{{ . }}
{{- end }}
{{- end }}
{{- end }}

{{- define "diloco.routerContainer" }}
{{- $ports := include "diloco.portsOf" (include "diloco.ownRoutes" .) | fromJson }}
{{- $probed := keys $ports | sortAlpha | first -}}
name: router
image: {{ .Values.router.image | quote }}
command: [sh, -c]
# By default it would start a thread for each core of the node.
args:
  - |
    printf 'global\n  nbthread %s\n' "$(( CORES < 64 ? CORES : 64 ))" > /tmp/threads.cfg
    exec haproxy -db -f /tmp/threads.cfg -f /etc/router/haproxy.cfg
env:
  - name: CORES
    valueFrom:
      resourceFieldRef: {resource: limits.cpu}
ports:
  {{- range $name, $port := $ports }}
  - {name: {{ $name }}, containerPort: {{ $port }}}
  {{- end }}
startupProbe:
  tcpSocket: {port: {{ $probed }}}
  periodSeconds: 5
  failureThreshold: 60
readinessProbe:
  tcpSocket: {port: {{ $probed }}}
  periodSeconds: 5
  timeoutSeconds: 5
livenessProbe:
  tcpSocket: {port: {{ $probed }}}
  periodSeconds: 20
  timeoutSeconds: 5
  failureThreshold: 6
resources:
  requests: {cpu: 500m, memory: 1Gi, ephemeral-storage: 64Mi}
  limits: {cpu: "2", memory: 1Gi, ephemeral-storage: 512Mi}
volumeMounts:
  - {name: config, mountPath: /etc/router, readOnly: true}
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{- define "diloco.routerDeployment" }}
{{- $own := .Values.router }}
{{- $config := include "diloco.routerConfig" . -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "diloco.metadata" (list . "router" "router") | nindent 2 }}
spec:
  replicas: {{ int $own.replicas }}
  selector:
    matchLabels:
      {{- include "diloco.selector" "router" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "diloco.labels" "router" | nindent 8 }}
      annotations: {{ merge (dict "decoupled-diloco/config" (sha256sum $config)) ($own.podAnnotations | default dict) | toJson }}
    spec:
      {{- include "diloco.pod" (list . "router" $own) | nindent 6 }}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                {{- include "diloco.nodesOf" "router" | nindent 16 }}
      containers:
        {{- include "diloco.container" (list . $own (include "diloco.routerContainer" .)) | nindent 8 }}
      volumes:
        - name: config
          configMap: {name: router}
        - name: tmp
          emptyDir: {sizeLimit: 16Mi}
{{- end }}

{{- if include "diloco.ownRoutes" . | fromJson }}
{{- $own := .Values.router }}
{{- $service := ternary "router" "standby-router" (eq .Values.role "hub") }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "diloco.metadata" (list . "router" "router") | nindent 2 }}
data:
  haproxy.cfg: |
    {{- include "diloco.routerConfig" . | nindent 4 }}
{{- if include "diloco.runsServers" . }}
---
{{ include "diloco.customized" (list . $own (include "diloco.routerDeployment" .)) }}
{{- end }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list . $service "router") | nindent 2 }}
  {{- with .Values.hub.serviceAnnotations }}
  annotations: {{ toJson . | replace "{name}" $service }}
  {{- end }}
spec:
  {{- if eq .Values.hub.serviceType "LoadBalancer" }}
  type: LoadBalancer
  externalTrafficPolicy: Local
  {{- end }}
  selector:
    {{- include "diloco.selector" "router" | nindent 4 }}
  ports:
    {{- range $name, $port := include "diloco.portsOf" (include "diloco.ownRoutes" .) | fromJson }}
    - {name: {{ $name }}, port: {{ $port }}, targetPort: {{ $name }}}
    {{- end }}
---
{{ include "diloco.serviceAccount" (list . "router" $own) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "diloco.metadata" (list . "router" "router") | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    {{- include "diloco.components" (list "router") | nindent 4 }}
{{- end }}
