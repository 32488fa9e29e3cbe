{{/* Parts that the workloads share. */}}

{{/* Arguments: the root context, name, component. An empty component leaves that label out. */}}
{{- define "diloco.metadata" }}
{{- $root := index . 0 -}}
name: {{ index . 1 }}
namespace: {{ $root.Release.Namespace | quote }}
labels:
  {{- include "diloco.labels" (index . 2) | nindent 2 }}
{{- end }}

{{- define "diloco.labels" -}}
app.kubernetes.io/name: decoupled-diloco
{{ include "diloco.selector" . }}
{{- end }}

{{- define "diloco.selector" -}}
app.kubernetes.io/part-of: decoupled-diloco
{{- with . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- end }}

{{/* Arguments: the root context, component, and its values. */}}
{{- define "diloco.serviceAccount" }}
{{- $root := index . 0 -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "diloco.metadata" (list $root (index . 1) (index . 1)) | nindent 2 }}
  {{- with (index . 2).serviceAccountAnnotations }}
  annotations: {{ toJson . }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}

{{/* Fields of a pod's spec. Arguments: the root context, component, and its values. */}}
{{- define "diloco.pod" }}
{{- $root := index . 0 }}
{{- $component := index . 1 }}
{{- $own := index . 2 }}
{{- $graces := dict "redis" 30 "evaluator" 120 "learner" (add 10 (int $root.Values.learner.stopTimeoutSeconds)) }}
{{- $user := ternary 999 10001 (eq $component "redis") -}}
serviceAccountName: {{ $component }}
automountServiceAccountToken: {{ eq $component "caretaker" }}
{{- /* A Service called diloco-... would become variables DILOCO_..., which no setting knows. */}}
enableServiceLinks: false
{{- if ne $component "redis" }}
{{- /* PID 1 ignores SIGTERM until it has a handler. With the pause container as PID 1, a stop works at once. */}}
shareProcessNamespace: true
{{- end }}
{{- if $root.Values.priorityClasses }}
priorityClassName: {{ $root.Release.Namespace }}-{{ ternary "learner" "synchronizer" (has $component (list "learner" "evaluator")) }}
{{- end }}
{{- /* The default exceeds drain_s, so that a leader finishes its rounds and releases its lease. */}}
terminationGracePeriodSeconds: {{ $own.graceSeconds | default (get $graces $component) | default 60 | int }}
securityContext:
  runAsNonRoot: true
  runAsUser: {{ $user }}
  runAsGroup: {{ $user }}
  fsGroup: {{ $user }}
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- with include "diloco.hostAliases" $root | fromJsonArray }}
hostAliases: {{ toJson . }}
{{- end }}
{{- with $root.Values.imagePullSecrets }}
imagePullSecrets: {{ toJson . }}
{{- end }}
{{- with $own.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- $tolerations := $own.tolerations | default list }}
{{- if $own.gpus }}
{{- $tolerations = append $tolerations (dict "key" "nvidia.com/gpu" "operator" "Exists" "effect" "NoSchedule") }}
{{- end }}
{{- if and (include "diloco.hasCaretaker" $root) (has $component (list "learner" "checkpoints" "caretaker")) }}
{{- /* By default, a pod stays on a lost node for 300 s. The caretaker completes the eviction. */}}
{{- $tolerations = append $tolerations (dict "key" "node.kubernetes.io/unreachable" "operator" "Exists" "effect" "NoExecute" "tolerationSeconds" 20) }}
{{- end }}
{{- with $tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end }}

{{/*
A container: ours with the user's additions. The user's variables replace ours of the same name,
because server-side apply refuses duplicates.
Arguments: the root context, the workload's values, and our container as YAML.
*/}}
{{- define "diloco.container" }}
{{- $own := index . 1 }}
{{- $container := index . 2 | fromYaml }}
{{- with $container.Error }}{{ fail . }}{{ end }}
{{- if include "diloco.hostAliases" (index . 0) | fromJsonArray }}
{{- /* gRPC's own resolver would also wait for DNS, which does not know these names. */}}
{{- $_ := set $container "env" (append ($container.env | default list) (dict "name" "GRPC_DNS_RESOLVER" "value" "native")) }}
{{- end }}
{{- with include "diloco.proxyVariables" (list (index . 0) $own $container.name) | fromYamlArray }}
{{- $_ := set $container "env" (concat ($container.env | default list) .) }}
{{- end }}
{{- $theirs := dict }}
{{- range $own.env }}{{ $_ := set $theirs .name . }}{{ end }}
{{- $env := list }}
{{- range $container.env }}{{ $env = append $env (get $theirs .name | default .) }}{{ end }}
{{- $_ := set $container "env" (concat $env ($own.env | default list) | uniq) }}
{{- range list "envFrom" "volumeMounts" }}
{{- $key := . }}
{{- with get $own $key }}{{ $_ := set $container $key (concat (get $container $key | default list) .) }}{{ end }}
{{- end }}
{{- if not $container.env }}{{ $_ := unset $container "env" }}{{ end }}
{{- $security := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) }}
{{- range $key, $value := $own.securityContext }}{{ $_ := set $security $key $value }}{{ end }}
{{- $_ := set $container "securityContext" $security }}
{{- $_ := set $container "imagePullPolicy" (index . 0).Values.imagePullPolicy }}
{{- with $own.resources }}{{ $_ := set $container "resources" (deepCopy .) }}{{ end }}
{{- if and $own.gpus (eq $container.name "learner") }}
{{- range list "requests" "limits" }}
{{- $_ := set $container.resources . (set (get $container.resources . | default dict) "nvidia.com/gpu" (toJson $own.gpus)) }}
{{- end }}
{{- end }}
{{- list $container | toYaml }}
{{- end }}

{{/* Writes the settings and the shipped trainer's corpus. Arguments: image, resources as YAML. */}}
{{- define "diloco.prepare" -}}
name: prepare
image: {{ index . 0 | quote }}
command: [diloco, prepare, --run-dir=/var/lib/diloco/run]
envFrom:
  - configMapRef: {name: run}
env:
  - {name: OMP_NUM_THREADS, value: "1"}
resources:
  {{- index . 1 | nindent 2 }}
volumeMounts:
  - {name: run, mountPath: /var/lib/diloco/run}
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{/*
A lost node may have held a DNS server, which gets its share of the look-ups for another minute.
Sentinel and gRPC would wait for it during the failover. The addresses of Services never change, so
they are looked up once, into the file that becomes /etc/hosts. Arguments: image, the Services.
*/}}
{{- define "diloco.hosts" -}}
name: hosts
image: {{ first . | quote }}
command: [sh, -ec]
args:
  - |
    cat /etc/hosts > /tmp/hosts
    for name in {{ rest . | join " " }}; do
      until found=$(getent hosts "$name"); do
        echo "waiting for the address of $name"
        sleep 2
      done
      echo "${found%% *} $name" >> /tmp/hosts
    done
resources:
  requests: {cpu: 10m, memory: 32Mi, ephemeral-storage: 16Mi}
  limits: {cpu: 100m, memory: 32Mi, ephemeral-storage: 16Mi}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{/*
gloo listens at the address of its host name. On the node's network that is the node's name, which
often resolves to a loopback address or not at all. This container maps it to the node's address in
the file that becomes /etc/hosts, after "diloco.hosts" if that runs. Argument: image.
*/}}
{{- define "diloco.nodeName" -}}
name: node-name
image: {{ quote . }}
command: [sh, -ec]
args:
  - |
    name=$(uname -n)
    hosts=$(cat /tmp/hosts 2>/dev/null || cat /etc/hosts)
    echo "$NODE_ADDRESS $name" > /tmp/hosts
    echo "$hosts" | sed -E "s/[[:space:]]$name([[:space:]]|\$)/ /g" >> /tmp/hosts
env:
  - name: NODE_ADDRESS
    valueFrom:
      fieldRef: {fieldPath: status.hostIP}
resources:
  requests: {cpu: 10m, memory: 32Mi, ephemeral-storage: 16Mi}
  limits: {cpu: 100m, memory: 32Mi, ephemeral-storage: 16Mi}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{/* An affinity term for the nodes of a component's pods. */}}
{{- define "diloco.nodesOf" -}}
topologyKey: kubernetes.io/hostname
labelSelector:
  matchLabels:
    {{- include "diloco.selector" . | nindent 4 }}
{{- end }}

{{/* A size in bytes. Kubernetes rewrites sizes, so that 1.5Gi comes back as 1536Mi. */}}
{{- define "diloco.bytes" }}
{{- $number := regexFind `^[0-9.]+` . }}
{{- $units := dict "m" 0.001 "" 1 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "Ki" 0x400 "Mi" 0x100000 "Gi" 0x40000000 "Ti" 0x10000000000 }}
{{- mulf $number (get $units (trimPrefix $number .)) | int64 }}
{{- end }}

{{/* A claim's spec. Arguments: storage class, size. */}}
{{- define "diloco.claim" -}}
accessModes: [ReadWriteOnce]
{{- with index . 0 }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests: {storage: {{ index . 1 | quote }}}
{{- end }}

{{/*
A claim that outlives the release. It fails on a change that Kubernetes would refuse. It takes a
dictionary of root, name, component, size, value (the name of the value that gave the size) and live
(the cluster's claims by name).
*/}}
{{- define "diloco.keptClaim" }}
{{- $class := .root.Values.storageClass }}
{{- with get .live .name }}
{{- /* Kubernetes fills in its default class, so only the annotation shows that the chart named one. */}}
{{- if not (has ($class | default "") (list (dig "annotations" "decoupled-diloco/storage-class" "" .metadata) .spec.storageClassName)) }}
{{- fail (printf "storageClass cannot change, because claim %s already exists; keep %q" $.name (.spec.storageClassName | default "")) }}
{{- end }}
{{- $size := .spec.resources.requests.storage }}
{{- $growth := sub (include "diloco.bytes" $.size) (include "diloco.bytes" $size) }}
{{- if lt $growth 0 }}
{{- fail (printf "%s is %s, but claim %s cannot shrink; set it to %s" $.value $.size $.name $size) }}
{{- else if and $growth (not (and (eq .status.phase "Bound") (include "diloco.canExpand" .spec.storageClassName))) }}
{{- fail (printf "%s is %s, but claim %s can grow only if it is bound and its storage class allows expansion; keep %s" $.value $.size $.name $size) }}
{{- end }}
{{- end }}
{{- include "diloco.plainClaim" . }}
{{- end }}

{{/* The same claim without the checks. */}}
{{- define "diloco.plainClaim" }}
{{- $class := .root.Values.storageClass -}}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "diloco.metadata" (list .root .name .component) | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- with $class }}
    decoupled-diloco/storage-class: {{ quote . }}
    {{- end }}
spec:
  {{- include "diloco.claim" (list $class .size) | nindent 2 }}
{{- end }}

{{/* A StatefulSet's claims. Arguments: the root context, name, size. */}}
{{- define "diloco.claimTemplates" -}}
persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
volumeClaimTemplates:
  - metadata:
      name: {{ index . 1 }}
      labels:
        {{- include "diloco.labels" "" | nindent 8 }}
    spec:
      {{- include "diloco.claim" (list (index . 0).Values.storageClass (index . 2)) | nindent 6 }}
{{- end }}

{{/*
A Job's rules for exit codes. Arguments: the action after a permanent failure, and its codes.
The Job needs backoffLimitPerIndex, which keeps its back-off on the pods, where the caretaker clears it.

A replacement starts only after the old pod has ended, or the caretaker has removed it from a lost
node. The first matching rule applies:
  1. A pod that was evicted, drained or preempted, or whose node was lost, has not failed.
  2. A restart would fail again after 64 (bad settings) or 65 (wrong model, corpus or run, or fenced).
     A custom training loop exits with 80 when an operator drains it.
  3. 75 means no leader within join_timeout_s, and 143 is SIGTERM, as from `kubectl delete pod`.
Other codes count towards the limit: 70 (internal), 74 (disk) and 137 (killed, as for lack of memory).
*/}}
{{- define "diloco.failurePolicy" -}}
podReplacementPolicy: Failed
podFailurePolicy:
  rules:
    - action: Ignore
      onPodConditions:
        - {type: DisruptionTarget, status: "True"}
    - action: {{ index . 0 }}
      onExitCodes: {operator: In, values: {{ rest . | toJson }}}
    - action: Ignore
      onExitCodes: {operator: In, values: [75, 143]}
{{- end }}

{{/* A label selector for the pods of a list of components. Empty names are left out. */}}
{{- define "diloco.components" }}
{{- $components := compact . -}}
matchLabels:
  {{- include "diloco.selector" (ternary (first $components) "" (eq (len $components) 1)) | nindent 2 }}
{{- if gt (len $components) 1 }}
matchExpressions:
  - {key: app.kubernetes.io/component, operator: In, values: {{ toJson $components }}}
{{- end }}
{{- end }}
