# The permissions of `diloco chaos run`, limited to the fleet's namespace. No pod has them;
# operators get them through a token (k8s/README.md).
apiVersion: v1
kind: ServiceAccount
metadata:
  name: diloco-chaos
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: chaos
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: diloco-chaos
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: chaos
rules:
  # List pods, label fault targets, and delete pods to restart them or where a signal cannot reach.
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, list, patch, delete]
  # Read logs and send signals. A WebSocket starts as a get.
  - apiGroups: [""]
    resources: [pods/exec, pods/portforward]
    verbs: [get, create]
  # The operator's certificate, with which the experiment reads the status.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [operator-tls]
    verbs: [get]
  - apiGroups: [""]
    resources: [pods/eviction]
    verbs: [create]
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [list]
  # Scaling Redis to zero simulates an outage.
  - apiGroups: [apps]
    resources: [statefulsets]
    resourceNames: [redis]
    verbs: [patch]
  - apiGroups: [batch]
    resources: [jobs]
    verbs: [list]
  - apiGroups: [networking.k8s.io]
    resources: [networkpolicies]
    verbs: [list, create, delete]
  # One experiment at a time.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [diloco-chaos]
    verbs: [get, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: diloco-chaos
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: chaos
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: diloco-chaos
subjects:
  - kind: ServiceAccount
    name: diloco-chaos
