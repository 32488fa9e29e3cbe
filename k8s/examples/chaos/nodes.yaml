# Nodes are cluster-scoped, so cordoning and uncordoning them needs a ClusterRole. Only the
# `drain` fault needs it, in addition to access.yaml.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: diloco-chaos-nodes
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: chaos
rules:
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get, list, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: diloco-chaos-nodes
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: chaos
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: diloco-chaos-nodes
subjects:
  - kind: ServiceAccount
    name: diloco-chaos
    namespace: diloco
