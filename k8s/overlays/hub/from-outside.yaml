# Admits learners from other clusters, which authenticate with their certificates. Preferably
# replace 0.0.0.0/0 with those clusters' egress addresses.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: synchronizer-from-outside
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: synchronizer
  policyTypes: [Ingress]
  ingress:
    - from:
        - ipBlock: {cidr: 0.0.0.0/0}
      ports:
        - {protocol: TCP, port: 50051}
