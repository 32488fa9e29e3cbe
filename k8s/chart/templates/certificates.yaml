{{- /* Takes a dictionary: root, name, and optionally secret, identity (ROLE/NAME) and hosts. */}}
{{- define "diloco.certificate" }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "diloco.metadata" (list .root .name "") | nindent 2 }}
spec:
  secretName: {{ .secret | default (print .name "-tls") }}
  duration: 720h
  renewBefore: 240h
  {{- with .hosts }}
  dnsNames: {{ toJson . }}
  {{- if has "localhost" . }}
  ipAddresses: [127.0.0.1]
  {{- end }}
  {{- end }}
  {{- with .identity }}
  uris: ["spiffe://diloco/{{ . }}"]
  {{- end }}
  usages: [digital signature, {{ if .hosts }}server auth, {{ end }}client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
{{- end }}

{{- if and (include "diloco.hasHub" .) (eq .Values.tls.mode "cert-manager") }}
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "diloco.metadata" (list . "diloco-self-signed" "") | nindent 2 }}
spec:
  selfSigned: {}
---
# The run's own certificate authority. Its key, in Secret `diloco-ca`, can impersonate any process.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  {{- include "diloco.metadata" (list . "diloco-ca" "") | nindent 2 }}
spec:
  secretName: diloco-ca
  commonName: Decoupled DiLoCo
  isCA: true
  duration: 87600h
  renewBefore: 8760h
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Never}
  usages: [cert sign, crl sign]
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  {{- include "diloco.metadata" (list . "diloco" "") | nindent 2 }}
spec:
  ca: {secretName: diloco-ca}
{{- range $name := include "diloco.allSynchronizers" . | fromJsonArray }}
{{- include "diloco.certificate" (dict "root" $ "name" $name "identity" (print "synchronizer/" $name) "hosts" (list $name "localhost")) }}
{{- if include "diloco.hasShards" $ }}
{{- $shard := print $name "-shard" }}
{{- $hosts := list }}
{{- $pods := include "diloco.shardsOf" (list $ $name) | fromJsonArray }}
{{- range $pods }}{{ $hosts = append $hosts (printf "%s.%s" . $shard) }}{{ end }}
{{- if include "diloco.isRouted" $ }}{{ $hosts = concat $hosts $pods }}{{ end }}
{{- include "diloco.certificate" (dict "root" $ "name" $shard "identity" (print "synchronizer/" $shard) "hosts" $hosts) }}
{{- end }}
{{- end }}
{{- if include "diloco.hasRedis" . }}
{{- $hosts := ternary (list "redis-0" "redis-1" "redis-2" "localhost") (list "redis" "localhost") .Values.redis.sentinel }}
{{- include "diloco.certificate" (dict "root" . "name" "redis" "hosts" $hosts) }}
{{- end }}
{{- include "diloco.certificate" (dict "root" . "name" "evaluator" "identity" "viewer/evaluator") }}
{{- include "diloco.certificate" (dict "root" . "name" "operator" "identity" "operator/operator") }}
{{- range $datacenter, $count := include "diloco.datacenters" . | fromJson }}
{{- range until (int $count) }}
{{- $id := printf "%s-%d" $datacenter . }}
{{- /* scripts/k8s-copy-certificates.sh removes the prefix. */}}
{{- $secret := printf "%slearner-tls-%d" (ternary (print $datacenter "-") "" (eq $.Values.role "hub")) . }}
{{- include "diloco.certificate" (dict "root" $ "name" (print "learner-" $id) "secret" $secret "identity" (print "learner/" $id)) }}
{{- end }}
{{- if $.Values.relay.enabled }}
{{- $hosts := include "diloco.relayHosts" (list $ $datacenter) | fromJsonArray }}
{{- include "diloco.certificate" (dict "root" $ "name" (print "relay-" $datacenter) "identity" (print "relay/" $datacenter) "hosts" $hosts) }}
{{- end }}
{{- end }}
{{- end }}
