{{- /* The only pod with a token for the API. files/caretaker.py explains its chores. */}}
{{- define "diloco.caretakerContainer" -}}
name: caretaker
image: {{ include "diloco.synchronizerImage" . | quote }}
command: [python3, -c, {{ .Files.Get "files/caretaker.py" | toJson }}]
env:
  {{- if include "diloco.hasOwnSecret" . }}
  - {name: SECRET, value: synchronizer}
  {{- end }}
  {{- if include "diloco.hasHub" . }}
  {{- $release := dict "settings" (include "diloco.settings" . | fromJson) "script" (include "diloco.script" .) }}
  - {name: RELEASE, value: {{ toJson $release | toJson }}}
  {{- end }}
  {{- if include "diloco.issues" . }}
  - {name: CERTIFICATES, value: {{ include "diloco.issuedSecrets" . | toJson }}}
  {{- end }}
  {{- if include "diloco.hasCheckpointClaims" . }}
  {{- /* With these marks, Helm takes a claim that the caretaker has replaced for its own. */}}
  {{- $claim := include "diloco.plainClaim" (dict "root" . "name" "replaced" "component" "learner" "size" .Values.checkpoints.storage) | fromYaml }}
  {{- $_ := set $claim.metadata.labels "app.kubernetes.io/managed-by" "Helm" }}
  {{- $_ := set $claim.metadata.annotations "meta.helm.sh/release-name" .Release.Name }}
  {{- $_ := set $claim.metadata.annotations "meta.helm.sh/release-namespace" .Release.Namespace }}
  - {name: CLAIM, value: {{ toJson $claim | toJson }}}
  {{- end }}
resources:
  requests: {cpu: 10m, memory: 128Mi, ephemeral-storage: 16Mi}
  limits: {cpu: 500m, memory: 128Mi, ephemeral-storage: 64Mi}
volumeMounts:
  - {name: tmp, mountPath: /tmp}
{{- end }}

{{- define "diloco.caretakerDeployment" }}
{{- $own := .Values.caretaker -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "diloco.metadata" (list . "caretaker" "caretaker") | nindent 2 }}
spec:
  replicas: 1
  # An old pod would record its own settings for a run that begins with new ones.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "diloco.selector" "caretaker" | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "diloco.labels" "caretaker" | nindent 8 }}
      {{- with $own.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "diloco.pod" (list . "caretaker" $own) | nindent 6 }}
      containers:
        {{- include "diloco.container" (list . $own (include "diloco.caretakerContainer" .)) | nindent 8 }}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 16Mi}
{{- end }}

{{- if include "diloco.hasCaretaker" . }}
{{- $own := .Values.caretaker }}
{{ include "diloco.customized" (list . $own (include "diloco.caretakerDeployment" .)) }}
---
{{ include "diloco.serviceAccount" (list . "caretaker" $own) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "diloco.metadata" (list . "caretaker" "caretaker") | nindent 2 }}
rules:
  {{- /* A Job draws the names of its pods, so this rule cannot list them. */}}
  - {apiGroups: [""], resources: [pods], verbs: [list, watch, patch, delete]}
  {{- $secrets := include "diloco.issuedSecrets" . | fromJson | keys | sortAlpha }}
  {{- with concat (list (and (include "diloco.hasOwnSecret" .) "synchronizer") (and (include "diloco.issues" .) "authority")) $secrets | compact }}
  - {apiGroups: [""], resources: [secrets], resourceNames: {{ toJson . }}, verbs: [get, patch]}
  {{- end }}
  {{- if include "diloco.hasCheckpointClaims" . }}
  {{- $claims := list }}
  {{- range get (include "diloco.datacenters" . | fromJson) .Values.datacenter | int | until }}
  {{- $claims = append $claims (print "checkpoints-learner-" .) }}
  {{- end }}
  {{- /* The names limit `create` too, because the caretaker creates by a server-side apply. */}}
  - {apiGroups: [""], resources: [persistentvolumeclaims], resourceNames: {{ toJson $claims }}, verbs: [get, create, patch, delete]}
  - {apiGroups: [""], resources: [events], verbs: [list]}
  {{- end }}
  {{- if include "diloco.hasHub" . }}
  - apiGroups: [""]
    resources: [persistentvolumeclaims]
    resourceNames: [state-synchronizer-0, state-synchronizer-1]
    verbs: [get, patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "diloco.metadata" (list . "caretaker" "caretaker") | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: caretaker}
subjects:
  - {kind: ServiceAccount, name: caretaker, namespace: {{ quote .Release.Namespace }}}
{{- end }}
