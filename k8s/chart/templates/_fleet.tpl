{{/* Facts about the fleet that follow from the values. A true condition is a non-empty string. */}}

{{- define "diloco.hasHub" }}{{ if ne .Values.role "datacenter" }}true{{ end }}{{ end }}
{{- define "diloco.hasLearners" }}{{ if ne .Values.role "hub" }}true{{ end }}{{ end }}
{{- define "diloco.hasShards" }}{{ if gt (int .Values.synchronizer.shards) 1 }}true{{ end }}{{ end }}
{{- define "diloco.hasRedis" }}{{ if and (include "diloco.hasHub" .) (not .Values.redis.external.url) }}true{{ end }}{{ end }}
{{- define "diloco.hasEvaluator" }}{{ if and (include "diloco.hasHub" .) .Values.evaluator.enabled }}true{{ end }}{{ end }}
{{- define "diloco.hasRelay" }}{{ if and (include "diloco.hasLearners" .) .Values.relay.enabled }}true{{ end }}{{ end }}
{{- define "diloco.hasSeveralPods" }}{{ if gt (int .Values.learner.pods) 1 }}true{{ end }}{{ end }}
{{- define "diloco.hasTotalTokens" }}{{ if ne (toString (.Values.run.total_tokens | default 0)) "0" }}true{{ end }}{{ end }}
{{- define "diloco.pinsHosts" }}{{ if and (eq .Values.role "all") .Values.redis.sentinel }}true{{ end }}{{ end }}
{{- define "diloco.secretName" }}{{ .Values.existingSecret | default "synchronizer" }}{{ end }}
{{- define "diloco.hasOwnSecret" }}{{ if and (include "diloco.hasHub" .) (not .Values.existingSecret) }}true{{ end }}{{ end }}
{{- define "diloco.hasCaretaker" }}{{ if .Values.caretaker.enabled }}true{{ end }}{{ end }}
{{- define "diloco.isRouted" }}{{ if .Values.router.enabled }}true{{ end }}{{ end }}
{{- define "diloco.standbyDatacenter" }}{{ .Values.standby.datacenter }}{{ end }}
{{- define "diloco.hasStandby" }}{{ if and (eq .Values.role "datacenter") (eq .Values.datacenter (include "diloco.standbyDatacenter" .)) }}true{{ end }}{{ end }}
{{- define "diloco.hasSynchronizers" }}{{ or (include "diloco.hasHub" .) (include "diloco.hasStandby" .) }}{{ end }}
{{- define "diloco.runsLearners" }}{{ if not .Values.stop }}true{{ end }}{{ end }}
{{- define "diloco.runsServers" }}{{ if ne (toString .Values.stop) "all" }}true{{ end }}{{ end }}

{{/*
Fills the second argument with a root context for the workloads that a trial leaves alone. It has
their `previous` values. A fleet cannot mix TLS modes, so a change of the mode has no trial.
*/}}
{{- define "diloco.hold" }}
{{- $root := first . }}
{{- $values := omit $root.Values "previous" }}
{{- $previous := $root.Values.previous | default dict }}
{{- if eq (dig "tls" "mode" "" $previous) $values.tls.mode }}
{{- range $key, $old := pick $previous "image" "command" "integration" "imagePullPolicy" "imagePullSecrets" "podLabels" "podSpec" }}
{{- $_ := set $values $key $old }}
{{- end }}
{{- /* The values of an older chart may lack some keys. */}}
{{- range $key, $old := pick $previous "learner" "checkpoints" "snapshots" "evaluator" }}
{{- $section := omit (get $values $key) "" }}
{{- range $name, $value := $old }}{{ $_ := set $section $name $value }}{{ end }}
{{- $_ := set $values $key $section }}
{{- end }}
{{- end }}
{{- range $key, $value := $root }}{{ $_ := set (last $) $key $value }}{{ end }}
{{- $_ := set (last .) "Values" $values }}
{{- end }}

{{/* Not empty if a condition holds for the trial's learner or for the others. Arguments: the root context, its name. */}}
{{- define "diloco.anyLearner" }}
{{- $held := dict }}
{{- include "diloco.hold" (list (first .) $held) }}
{{- or (include (last .) (first .)) (include (last .) $held) }}
{{- end }}

{{/* The synchronizers of the run, and those of a release that has any, as JSON. */}}
{{- define "diloco.allSynchronizers" }}
{{- list "synchronizer-0" "synchronizer-1" (and (include "diloco.standbyDatacenter" .) "synchronizer-2") | compact | toJson }}
{{- end }}
{{- define "diloco.ownSynchronizers" }}
{{- ternary (list "synchronizer-0" "synchronizer-1") (list "synchronizer-2") (empty (include "diloco.hasStandby" .)) | toJson }}
{{- end }}

{{/* The pods of a synchronizer's shards, as JSON. Arguments: the root context, synchronizer. */}}
{{- define "diloco.shardsOf" }}
{{- $pods := list }}
{{- if include "diloco.hasShards" (first .) }}
{{- range (first .).Values.synchronizer.shards | int | until }}{{ $pods = append $pods (printf "%s-shard-%d" (last $) .) }}{{ end }}
{{- end }}
{{- toJson $pods }}
{{- end }}

{{/* The number of learners of every datacenter of the run, as JSON. */}}
{{- define "diloco.datacenters" }}
{{- ternary (dict .Values.datacenter .Values.learners) .Values.datacenters (eq .Values.role "all") | toJson }}
{{- end }}

{{/* The names at which learners dial their relays, as JSON. Arguments: the root context, datacenter. */}}
{{- define "diloco.relayHosts" }}
{{- $hosts := list }}
{{- range int (first .).Values.relay.replicas | until }}{{ $hosts = append $hosts (printf "relay-%s-%d" (last $) .) }}{{ end }}
{{- toJson $hosts }}
{{- end }}

{{/* The command as one line, which `diloco-learner train` splits into the same words. */}}
{{- define "diloco.command" }}
{{- if kindIs "string" .Values.command }}{{ trim .Values.command }}{{ else }}
{{- $words := list }}
{{- range .Values.command }}
{{- $words = append $words (ternary . (replace "'" "'\\''" . | squote) (regexMatch "^[\\w@%+=:,./-]+$" .)) }}
{{- end }}
{{- join " " $words }}
{{- end }}
{{- end }}

{{/* The number of learners in all datacenters. */}}
{{- define "diloco.allLearners" }}
{{- $total := 0 }}
{{- range include "diloco.datacenters" . | fromJson }}{{ $total = add $total . }}{{ end }}
{{- $total }}
{{- end }}

{{/*
The settings of the run as variables, in JSON. A run keeps its data mode and its length unless the
values name them. If nothing has recorded the mode, the stores decide it.
*/}}
{{- define "diloco.settings" }}
{{- $settings := dict "run_id" "run" "num_learners" (include "diloco.allLearners" .) }}
{{- $recorded := include "diloco.recordedSettings" . | fromJson }}
{{- $variables := pick $recorded "DILOCO_DATA_MODE" }}
{{- if not (or (include "diloco.hasTotalTokens" .) (pick .Values.run "total_global_steps" "epochs")) }}
{{- $length := pick $recorded "DILOCO_TOTAL_TOKENS" "DILOCO_TOTAL_GLOBAL_STEPS" "DILOCO_EPOCHS" }}
{{- if hasKey .Values.run "total_tokens" }}{{ $length = dict }}{{ end }}
{{- if not (or $length .Values.command) }}{{ $length = dict "DILOCO_TOTAL_GLOBAL_STEPS" "800" }}{{ end }}
{{- $variables = merge $variables $length }}
{{- end }}
{{- range list $settings .Values.run .Values.trainer }}
{{- range $name, $value := . }}
{{- /* YAML reads an unquoted `off` as false. */}}
{{- if and (eq $name "replication") (not $value) }}{{ $value = "off" }}{{ end }}
{{- if kindIs "slice" $value }}{{ $value = join "," $value }}{{ end }}
{{- $_ := set $variables (print "DILOCO_" (upper $name)) (ternary $value (toJson $value) (kindIs "string" $value)) }}
{{- end }}
{{- end }}
{{- /* `helm upgrade --reuse-values` brings along the default of earlier charts, which total_tokens replaces. */}}
{{- if and (include "diloco.hasTotalTokens" .) (eq (get $variables "DILOCO_TOTAL_GLOBAL_STEPS") "800") }}
{{- $_ := unset $variables "DILOCO_TOTAL_GLOBAL_STEPS" }}
{{- end }}
{{- toJson $variables }}
{{- end }}

{{/* The data mode in a run's variables. */}}
{{- define "diloco.dataMode" }}{{ .DILOCO_DATA_MODE | default "leases" | trim | lower }}{{ end }}

{{/* The data of ConfigMap `run`, in JSON. */}}
{{- define "diloco.runVariables" }}
{{- $variables := include "diloco.settings" . | fromJson }}
{{- with include "diloco.command" . }}{{ $_ := set $variables "DILOCO_COMMAND" . }}{{ end }}
{{- toJson $variables }}
{{- end }}

{{/* Not empty if a learner has several GPUs, processes or pods. */}}
{{- define "diloco.hasSeveralRanks" }}
{{- with .Values.learner }}{{ if gt (max .pods (.processes | default .gpus)) 1 }}true{{ end }}{{ end }}
{{- end }}

{{/* Not empty if an island trains on without some of its pods. */}}
{{- define "diloco.isElastic" }}
{{- with .Values.learner }}{{ if and .minPods (lt (int .minPods) (int .pods)) }}true{{ end }}{{ end }}
{{- end }}

{{/*
A digest of everything that cannot change while the fleet runs. The caretaker can move a plaintext
fleet to its own authority, so these two modes count as one.
*/}}
{{- define "diloco.digest" }}
{{- $settings := merge (include "diloco.settings" . | fromJson) (dict "DILOCO_DATA_MODE" "leases") }}
{{- list (toJson $settings) (empty .Values.command) (replace "auto" "none" .Values.tls.mode) .Values.synchronizer.shards .Values.redis.sentinel .Values.redis.external.url | toJson | sha256sum | trunc 16 }}
{{- end }}
