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
  {{- $names := list }}
  {{- $addresses := list }}
  {{- range .hosts }}
  {{- if include "diloco.isIpAddress" . }}{{ $addresses = append $addresses . }}{{ else }}{{ $names = append $names . }}{{ end }}
  {{- end }}
  {{- with $names }}
  dnsNames: {{ toJson . }}
  {{- end }}
  {{- with $addresses }}
  ipAddresses: {{ toJson . }}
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
{{- range $name, $certificate := include "diloco.certificates" . | fromJson }}
{{- include "diloco.certificate" (dict "root" $ "name" $name "identity" .identity "hosts" .hosts) }}
{{- end }}
{{- range $datacenter, $count := include "diloco.datacenters" . | fromJson }}
{{- range until (int $count) }}
{{- $id := printf "%s-%d" $datacenter . }}
{{- /* scripts/k8s-copy-certificates.sh removes the prefix. */}}
{{- $secret := printf "%slearner-tls-%d" (ternary (print $datacenter "-") "" (eq $.Values.role "hub")) . }}
{{- include "diloco.certificate" (dict "root" $ "name" (print "learner-" $id) "secret" $secret "identity" (print "learner/" $id)) }}
{{- end }}
{{- end }}
{{- end }}

{{- if include "diloco.issues" . }}
---
# The run's own certificate authority, whose key can impersonate any process. It outlives the release,
# so that the datacenters' codes stay valid. The caretaker fills this Secret and the following ones,
# which is why no rendering changes them.
apiVersion: v1
kind: Secret
metadata:
  {{- include "diloco.metadata" (list . "authority" "") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
{{- range include "diloco.issuedSecrets" . | fromJson | keys | sortAlpha }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "diloco.metadata" (list $ . "") | nindent 2 }}
{{- end }}
{{- end }}

{{- with .Values.hub.code }}
---
# It stays when a later upgrade omits the codes.
apiVersion: v1
kind: Secret
metadata:
  {{- include "diloco.metadata" (list $ "join" "") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
data:
  code: {{ b64enc . }}
  {{- with $.Values.hub.relayCode }}
  relay-code: {{ b64enc . }}
  {{- end }}
{{- end }}
