{{/* Reads the cluster. `helm template` finds nothing there. */}}

{{/* The namespace's resources of one kind by name, as JSON. Arguments: root context, API version, kind. */}}
{{- define "diloco.live" }}
{{- $found := dict }}
{{- range (lookup (index . 1) (index . 2) (index . 0).Release.Namespace "").items }}
{{- if eq (dig "labels" "app.kubernetes.io/part-of" "" .metadata) "decoupled-diloco" }}
{{- $_ := set $found .metadata.name . }}
{{- end }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{/* Not empty unless the chart is only rendered. A cluster answers even an empty list with its kind. */}}
{{- define "diloco.hasCluster" }}
{{- if lookup "v1" "PersistentVolumeClaim" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/* Not empty if the storage class of this name can grow its volumes. */}}
{{- define "diloco.canExpand" }}
{{- if and . (lookup "storage.k8s.io/v1" "StorageClass" "" .).allowVolumeExpansion }}true{{ end }}
{{- end }}
