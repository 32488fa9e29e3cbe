{{/*
Where each process gets its certificate. With tls.mode `auto`, the hub's caretaker issues those of
its own cluster, and a datacenter's learners and relays join the hub with a code.
*/}}

{{- define "diloco.hasTls" }}{{ if ne .Values.tls.mode "none" }}true{{ end }}{{ end }}
{{- define "diloco.issues" }}{{ if and (eq .Values.tls.mode "auto") (ne .Values.role "datacenter") }}true{{ end }}{{ end }}
{{- define "diloco.joins" }}{{ if and (eq .Values.tls.mode "auto") (eq .Values.role "datacenter") }}true{{ end }}{{ end }}
{{- define "diloco.enrols" }}{{ if and (eq .Values.tls.mode "auto") (ne .Values.role "all") }}true{{ end }}{{ end }}

{{/*
The certificates that a hub issues, except those of learners, as JSON. NAME's is in Secret NAME-tls.
Each has an `identity` (ROLE/NAME) unless it is Redis's, and `hosts` if it is a server's.
*/}}
{{- define "diloco.certificates" }}
{{- $all := dict "evaluator" (dict "identity" "viewer/evaluator") "operator" (dict "identity" "operator/operator") }}
{{- range $name := include "diloco.allSynchronizers" . | fromJsonArray }}
{{- /* Behind an HTTP proxy, a datacenter dials the real addresses. */}}
{{- $outside := ternary (append ($.Values.hub.addresses | default list) ($.Values.standby.address | default "")) list (eq $.Values.role "hub") }}
{{- $_ := set $all $name (dict "identity" (print "synchronizer/" $name) "hosts" (concat (list $name "localhost" "127.0.0.1") $outside | compact | uniq)) }}
{{- if include "diloco.hasShards" $ }}
{{- $shard := print $name "-shard" }}
{{- $hosts := list }}
{{- $pods := include "diloco.shardsOf" (list $ $name) | fromJsonArray }}
{{- range $pods }}{{ $hosts = append $hosts (printf "%s.%s" . $shard) }}{{ end }}
{{- if include "diloco.isRouted" $ }}{{ $hosts = concat $hosts $pods }}{{ end }}
{{- $_ := set $all $shard (dict "identity" (print "synchronizer/" $shard) "hosts" $hosts) }}
{{- end }}
{{- end }}
{{- if include "diloco.hasRedis" . }}
{{- $hosts := ternary (list "redis-0" "redis-1" "redis-2") (list "redis") .Values.redis.sentinel }}
{{- /* Redis never reloads its certificate, and may start before the caretaker could reissue it. */}}
{{- if include "diloco.issues" . }}{{ $hosts = list "redis" "redis-0" "redis-1" "redis-2" }}{{ end }}
{{- $_ := set $all "redis" (dict "hosts" (concat $hosts (list "localhost" "127.0.0.1"))) }}
{{- end }}
{{- if and .Values.relay.enabled (not (include "diloco.enrols" .)) }}
{{- range $datacenter, $_ := include "diloco.datacenters" . | fromJson }}
{{- $hosts := include "diloco.relayHosts" (list $ $datacenter) | fromJsonArray }}
{{- $_ := set $all (print "relay-" $datacenter) (dict "identity" (print "relay/" $datacenter) "hosts" $hosts) }}
{{- end }}
{{- end }}
{{- toJson $all }}
{{- end }}

{{/*
The Secrets that the caretaker fills with certificates, as JSON. Each maps the stem of a pair of keys,
STEM.crt and STEM.key, to a certificate. They are laid out as `diloco certs secrets` prints them.
*/}}
{{- define "diloco.issuedSecrets" }}
{{- $secrets := dict }}
{{- if include "diloco.issues" . }}
{{- range $name, $certificate := include "diloco.certificates" . | fromJson }}
{{- $_ := set $secrets (print $name "-tls") (dict "tls" $certificate) }}
{{- end }}
{{- if eq .Values.role "all" }}
{{- $learners := dict }}
{{- range int .Values.learners | until }}
{{- $id := printf "%s-%d" $.Values.datacenter . }}
{{- $_ := set $learners $id (dict "identity" (print "learner/" $id)) }}
{{- end }}
{{- $_ := set $secrets (print .Values.datacenter "-learners-tls") $learners }}
{{- end }}
{{- end }}
{{- toJson $secrets }}
{{- end }}

{{/* Variables for TLS or plaintext. Arguments: the root context, and the certificate's folder. */}}
{{- define "diloco.tlsVariables" }}
{{- if include "diloco.hasTls" (index . 0) -}}
- {name: DILOCO_TLS_CERT, value: "{{ index . 1 }}/tls.crt"}
- {name: DILOCO_TLS_KEY, value: "{{ index . 1 }}/tls.key"}
- {name: DILOCO_TLS_CA, value: "{{ index . 1 }}/ca.crt"}
{{- else -}}
- {name: DILOCO_INSECURE, value: "true"}
{{- end }}
{{- end }}

{{/* The same for a learner or a relay, which may join instead. */}}
{{- define "diloco.siteVariables" }}
{{- if include "diloco.joins" . -}}
- {name: DILOCO_JOIN_CODE, value: /etc/diloco/tls/code}
{{- else }}
{{- include "diloco.tlsVariables" (list . "/etc/diloco/tls") }}
{{- end }}
{{- end }}

{{/*
The volume `tls` with one certificate. It names its keys, so the pod sees no others, and does not start
before they are there. Arguments: the Secret, and the stem of the keys if that is not `tls`.
*/}}
{{- define "diloco.certificateVolume" }}
{{- $stem := rest . | first | default "tls" -}}
- name: tls
  secret:
    secretName: {{ first . }}
    defaultMode: 288 # 0440
    items:
      - {key: {{ $stem }}.crt, path: tls.crt}
      - {key: {{ $stem }}.key, path: tls.key}
      - {key: ca.crt, path: ca.crt}
{{- end }}

{{/* The volume `tls` with a code instead. Argument: its key in Secret `join`. */}}
{{- define "diloco.codeVolume" -}}
- name: tls
  secret:
    secretName: join
    defaultMode: 288 # 0440
    items:
      - {key: {{ . }}, path: code}
{{- end }}

{{/* A learner's volume `tls`, if it has one. It takes a dictionary of root and index. */}}
{{- define "diloco.learnerVolume" }}
{{- $v := .root.Values }}
{{- if include "diloco.joins" .root }}
{{- include "diloco.codeVolume" "code" }}
{{- else if eq $v.tls.mode "cert-manager" }}
{{- include "diloco.certificateVolume" (list (print "learner-tls-" .index)) }}
{{- else if include "diloco.hasTls" .root }}
{{- include "diloco.certificateVolume" (list (print $v.datacenter "-learners-tls") (print $v.datacenter "-" .index)) }}
{{- end }}
{{- end }}

{{/* The file from which an island and its checkpoint server derive their token. */}}
{{- define "diloco.checkpointsKey" }}/etc/diloco/tls/{{ if include "diloco.joins" . }}code{{ else }}tls.key{{ end }}{{ end }}
