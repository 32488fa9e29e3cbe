{{- $aliases := dict }}
{{- if eq .Values.role "datacenter" }}
{{- range $index, $address := .Values.hub.addresses }}{{ $_ := set $aliases (print "synchronizer-" $index) $address }}{{ end }}
{{- range include "diloco.hubRoutes" . | fromJson | keys }}{{ $_ := set $aliases . $.Values.router.address }}{{ end }}
{{- end }}
{{- if not (include "diloco.hasStandby" .) }}
{{- range include "diloco.standbyRoutes" . | fromJson | keys }}{{ $_ := set $aliases . $.Values.standby.address }}{{ end }}
{{- end }}
{{- range $name, $address := $aliases }}
---
# A server of another cluster, under the name that it advertises and has in its certificate.
apiVersion: v1
kind: Service
metadata:
  {{- include "diloco.metadata" (list $ $name "") | nindent 2 }}
spec:
  type: ExternalName
  externalName: {{ quote $address }}
{{- end }}
