apiVersion: v1
kind: ServiceAccount
metadata:
  name: shard
automountServiceAccountToken: false
---
# Learners and the evaluator exchange their ranges with the shards. A standby's shards copy from the
# leader's, and either synchronizer may lead.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shard
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: shard
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
            matchExpressions:
              - key: app.kubernetes.io/component
                operator: In
                values: [learner, evaluator, shard]
      ports:
        - {protocol: TCP, port: 50051}
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: shard
      ports:
        - {protocol: TCP, port: 50051}
---
# A synchronizer reaches only its own shards.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shards-from-synchronizer-0
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      decoupled-diloco/shard-of: synchronizer-0
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              statefulset.kubernetes.io/pod-name: synchronizer-0
      ports:
        - {protocol: TCP, port: 50051}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: synchronizer-0-to-shards
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      statefulset.kubernetes.io/pod-name: synchronizer-0
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              decoupled-diloco/shard-of: synchronizer-0
      ports:
        - {protocol: TCP, port: 50051}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shards-from-synchronizer-1
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      decoupled-diloco/shard-of: synchronizer-1
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              statefulset.kubernetes.io/pod-name: synchronizer-1
      ports:
        - {protocol: TCP, port: 50051}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: synchronizer-1-to-shards
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      statefulset.kubernetes.io/pod-name: synchronizer-1
  policyTypes: [Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              decoupled-diloco/shard-of: synchronizer-1
      ports:
        - {protocol: TCP, port: 50051}
