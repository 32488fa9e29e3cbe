{{/* Applies the user's podLabels and podSpec. */}}

{{/*
A workload with the additions for all pods, and then its own. Without any, the text stays as it is,
and so does the name of a Job. Arguments: the root context, the workload's values, and the workload
or its spec as YAML.
*/}}
{{- define "diloco.customized" }}
{{- $layers := list (index . 0).Values (index . 1) }}
{{- if or (first $layers).podLabels (first $layers).podSpec (last $layers).podLabels (last $layers).podSpec }}
{{- $workload := last . | fromYaml }}
{{- with $workload.Error }}{{ fail . }}{{ end }}
{{- $pod := ($workload.spec | default $workload).template }}
{{- $ours := keys $pod.metadata.labels }}
{{- range $layers }}
{{- range $name, $value := .podLabels }}
{{- if has $name $ours }}{{ fail (printf "podLabels has %s, by which the chart finds its pods; choose another label" $name) }}{{ end }}
{{- $_ := set $pod.metadata.labels $name $value }}
{{- end }}
{{- range $field, $_ := pick (.podSpec | default dict) "metadata" "spec" }}
{{- fail (printf "podSpec has %s; give the fields of a pod's spec directly, and labels in podLabels" $field) }}
{{- end }}
{{- include "diloco.merge" (list $pod.spec (.podSpec | default dict | deepCopy)) }}
{{- end }}
{{- toYaml $workload }}
{{- else }}
{{- last . }}
{{- end }}
{{- end }}

{{/*
Merges the second map into the first, and prints nothing. A null removes a field. An object in a list
changes the one with its mount path or name, and is otherwise appended.
*/}}
{{- define "diloco.merge" }}
{{- $ours := first . }}
{{- range $field, $theirs := last . }}
{{- $old := get $ours $field }}
{{- if kindIs "invalid" $theirs }}
{{- $_ := unset $ours $field }}
{{- else if and (kindIs "map" $old) (kindIs "map" $theirs) }}
{{- include "diloco.merge" (list $old $theirs) }}
{{- else if and (kindIs "slice" $old) (kindIs "slice" $theirs) (kindIs "map" (first $theirs)) }}
{{- $items := $old }}
{{- range $item := $theirs }}
{{- $identity := $item.mountPath | default $item.name }}
{{- $match := dict }}
{{- range $old }}{{ if and $identity (eq (toString $identity) (.mountPath | default .name | toString)) }}{{ $match = . }}{{ end }}{{ end }}
{{- if $match }}{{ include "diloco.merge" (list $match $item) }}{{ else }}{{ $items = append $items $item }}{{ end }}
{{- end }}
{{- $_ := set $ours $field $items }}
{{- else }}
{{- $_ := set $ours $field $theirs }}
{{- end }}
{{- end }}
{{- end }}
