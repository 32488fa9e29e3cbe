{{/*
Outbound HTTP proxies. gRPC hands a proxy the name that it dials, and a proxy outside the cluster
knows none of the chart's names.
*/}}

{{/* The proxy that gRPC would use, or "hidden" if it comes from a Secret. Argument: a workload's values. */}}
{{- define "diloco.proxy" }}
{{- $given := dict }}
{{- range .env }}{{ $_ := set $given .name . }}{{ end }}
{{- with or $given.grpc_proxy $given.https_proxy $given.http_proxy }}{{ if .valueFrom }}hidden{{ else }}{{ .value }}{{ end }}{{ end }}
{{- end }}

{{/* The port of that proxy, if it is known. */}}
{{- define "diloco.proxyPort" }}
{{- regexFind `:\d+/?$` (include "diloco.proxy" .) | trimAll ":/" }}
{{- end }}

{{/* The addresses at which a workload dials the synchronizers. Arguments: the root context, its values. */}}
{{- define "diloco.addresses" }}
{{- $root := first . }}
{{- $real := dict }}
{{- if and (eq $root.Values.role "datacenter") (include "diloco.proxy" (last .)) }}
{{- $real = include "diloco.remoteServers" $root | fromJson }}
{{- end }}
{{- range $index, $name := include "diloco.allSynchronizers" $root | fromJsonArray }}
{{- if $index }},{{ end }}{{ get $real $name | default $name }}:50051
{{- end }}
{{- end }}

{{/*
Variables that keep gRPC's calls within the cluster away from a proxy. Only a datacenter's learners
and relays need one. Arguments: the root context, the workload's values, and the container's name.
*/}}
{{- define "diloco.proxyVariables" }}
{{- $root := index . 0 }}
{{- $own := index . 1 }}
{{- if not (and (eq $root.Values.role "datacenter") (has (index . 2) (list "learner" "relay"))) }}
{{- if or (include "diloco.proxy" $own) $own.envFrom }}
- {name: grpc_proxy, value: ""}
{{- end }}
{{- else if include "diloco.proxy" $own }}
{{- $hosts := list "localhost" "127.0.0.1" }}
{{- range $own.env }}{{ if eq .name "no_proxy" }}{{ $hosts = append $hosts .value }}{{ end }}{{ end }}
{{- if include "diloco.hasRelay" $root }}
{{- $hosts = concat $hosts (include "diloco.relayHosts" (list $root $root.Values.datacenter) | fromJsonArray) }}
{{- end }}
{{- if include "diloco.hasStandby" $root }}
{{- $hosts = concat $hosts (include "diloco.standbyRoutes" $root | fromJson | keys | sortAlpha) }}
{{- end }}
- {name: no_grpc_proxy, value: {{ compact $hosts | join "," | quote }}}
{{- end }}
{{- end }}
