{{- range $name, $address := include "diloco.remoteServers" . | fromJson }}
{{- if not (include "diloco.isIpAddress" $address) }}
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
{{- end }}
