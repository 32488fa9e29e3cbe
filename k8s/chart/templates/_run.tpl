{{/* Facts about the run that the namespace already holds. */}}

{{/* The image and the command, which together stand for the learners' script. */}}
{{- define "diloco.script" }}{{ include "diloco.command" . | default "the shipped trainer" }} in {{ .Values.image }}{{ end }}

{{/*
The run in the stores as JSON; empty without stores. Once it has merged a round, the caretaker has
recorded its `settings`, the `script` that last trained it, and whether it is `finished`.
*/}}
{{- define "diloco.storedRun" }}
{{- $run := "" }}
{{- range pick (include "diloco.live" (list . "v1" "PersistentVolumeClaim") | fromJson) "state-synchronizer-0" "state-synchronizer-1" }}
{{- if not .metadata.deletionTimestamp }}
{{- $run = dig "annotations" "decoupled-diloco/run" ($run | default "{}") .metadata }}
{{- end }}
{{- end }}
{{- $run }}
{{- end }}

{{/* The variables of the installed release, or else of the stored run, as JSON. It is looked up once. */}}
{{- define "diloco.recordedSettings" }}
{{- if not .RecordedSettings }}
{{- $installed := ((include "diloco.live" (list . "v1" "ConfigMap") | fromJson).run).data }}
{{- $stored := (include "diloco.storedRun" . | default "{}" | fromJson).settings }}
{{- $_ := set . "RecordedSettings" (or $installed $stored dict | toJson) }}
{{- end }}
{{- .RecordedSettings }}
{{- end }}

{{/* Not empty if no synchronizer is ready, and one has refused its settings or its store. */}}
{{- define "diloco.isStranded" }}
{{- $isReady := false }}
{{- $hasRefused := false }}
{{- range pick (include "diloco.live" (list . "v1" "Pod") | fromJson) "synchronizer-0" "synchronizer-1" "synchronizer-2" }}
{{- range .status.containerStatuses }}{{ $isReady = or $isReady .ready }}{{ end }}
{{- range concat (.status.initContainerStatuses | default list) (.status.containerStatuses | default list) }}
{{- $hasRefused = or $hasRefused (has (dig "lastState" "terminated" "exitCode" 0 . | int) (list 64 65)) }}
{{- end }}
{{- end }}
{{- if and $hasRefused (not $isReady) }}true{{ end }}
{{- end }}

{{/*
Fails on a change that a store would refuse; see "Changing a run's settings" in docs/configuration.md.
Numbers in other notations are left to the synchronizers. Arguments: the root context, and the run's
variables.
*/}}
{{- define "diloco.checkFixedSettings" }}
{{- $old := last . }}
{{- $new := include "diloco.settings" (first .) | fromJson }}
{{- $mode := include "diloco.dataMode" $old }}
{{- $fixed := list "run.run_id" "run.data_mode" "trainer.seed" "trainer.sequence_length" }}
{{- $fixed = concat $fixed (ternary (list "run.data_length") (list "run.num_learners" "trainer.batch_size") (eq $mode "leases")) }}
{{- $anew := "begin a new run in another namespace, or as a branch of this one (see docs/helm.md)" }}
{{- range $value := $fixed }}
{{- $variable := splitList "." $value | last | upper | print "DILOCO_" }}
{{- $was := get $old $variable | trim }}
{{- $is := get $new $variable | trim }}
{{- $differs := ne $was $is }}
{{- if eq $value "run.data_mode" }}
{{- $was = $mode }}
{{- $is = include "diloco.dataMode" $new }}
{{- $differs = ne $was $is }}
{{- else if ne $value "run.run_id" }}
{{- /* A data_length of 0 stands for whatever length the run has. */}}
{{- $number := ternary `[1-9]\d*` `(0|[1-9]\d*)` (eq $value "run.data_length") }}
{{- $differs = and $differs (regexMatch (printf "^%s %s$" $number $number) (print $was " " $is)) }}
{{- end }}
{{- if and $differs (eq $value "run.num_learners") }}
{{- fail (printf "this run has divided its data among %s learners, so it can never have %s. Only a run with run.data_mode leases can change that number. Keep %s learners, or %s" $was $is $was $anew) }}
{{- else if $differs }}
{{- fail (printf "this run has %s %s, which can never change to %s. Keep it, or %s" $value $was $is $anew) }}
{{- end }}
{{- end }}
{{- end }}
