{{/*
The servers behind the routers. Each has one name in all clusters: a Service in its own, and an alias
of that cluster's router elsewhere. A route is such a name with its ports, and these return JSON.
*/}}

{{- define "diloco.hubRoutes" }}
{{- $routes := dict }}
{{- if include "diloco.isRouted" . }}
{{- range list "synchronizer-0" "synchronizer-1" }}
{{- range include "diloco.shardsOf" (list $ .) | fromJsonArray }}{{ $_ := set $routes . (list 50051) }}{{ end }}
{{- end }}
{{- /* Only a standby outside the hub needs Redis. */}}
{{- if and (include "diloco.standbyDatacenter" .) (include "diloco.hasSynchronizers" .) (not .Values.redis.external.url) }}
{{- if .Values.redis.sentinel }}
{{- range until 3 }}{{ $_ := set $routes (print "redis-" .) (list 6379 26379) }}{{ end }}
{{- else }}
{{- $_ := set $routes "redis" (list 6379) }}
{{- end }}
{{- end }}
{{- end }}
{{- toJson $routes }}
{{- end }}

{{- define "diloco.standbyRoutes" }}
{{- $routes := dict }}
{{- if include "diloco.standbyDatacenter" . }}
{{- range append (include "diloco.shardsOf" (list . "synchronizer-2") | fromJsonArray) "synchronizer-2" }}
{{- $_ := set $routes . (list 50051) }}
{{- end }}
{{- end }}
{{- toJson $routes }}
{{- end }}

{{/* The routes of this release's router. Without any, it has none. */}}
{{- define "diloco.ownRoutes" }}
{{- if include "diloco.hasHub" . }}{{ include "diloco.hubRoutes" . }}
{{- else if include "diloco.hasStandby" . }}{{ include "diloco.standbyRoutes" . }}
{{- else }}{}{{ end }}
{{- end }}

{{/* The ports of some routes, by their names. Argument: the routes as JSON. */}}
{{- define "diloco.portsOf" }}
{{- $ports := dict }}
{{- range $numbers := fromJson . }}
{{- range $numbers }}{{ $_ := set $ports (get (dict "50051" "grpc" "6379" "redis" "26379" "sentinel") (toString .)) . }}{{ end }}
{{- end }}
{{- toJson $ports }}
{{- end }}

{{/* The addresses of the servers in other clusters, by their names. */}}
{{- define "diloco.remoteServers" }}
{{- $servers := dict }}
{{- if eq .Values.role "datacenter" }}
{{- range $index, $address := .Values.hub.addresses }}{{ $_ := set $servers (print "synchronizer-" $index) $address }}{{ end }}
{{- range include "diloco.hubRoutes" . | fromJson | keys }}{{ $_ := set $servers . ($.Values.router.address | default "") }}{{ end }}
{{- end }}
{{- if not (include "diloco.hasStandby" .) }}
{{- range include "diloco.standbyRoutes" . | fromJson | keys }}{{ $_ := set $servers . ($.Values.standby.address | default "") }}{{ end }}
{{- end }}
{{- toJson $servers }}
{{- end }}

{{- define "diloco.isIpAddress" }}
{{- if regexMatch `^((25[0-5]|(2[0-4]|1\d|[1-9])?\d)\.){4}$` (print . ".") }}true{{ end }}
{{- end }}

{{/*
A pod's /etc/hosts names the servers that have only an IP address. A Service for one would need an
EndpointSlice, which a namespace's administrator may not write, and which Argo CD leaves out.
*/}}
{{- define "diloco.hostAliases" }}
{{- $names := dict }}
{{- range $name, $address := include "diloco.remoteServers" . | fromJson }}
{{- if include "diloco.isIpAddress" $address }}{{ $_ := set $names $address (append (get $names $address | default list) $name) }}{{ end }}
{{- end }}
{{- $aliases := list }}
{{- range $address, $hosts := $names }}{{ $aliases = append $aliases (dict "ip" $address "hostnames" $hosts) }}{{ end }}
{{- toJson $aliases }}
{{- end }}
