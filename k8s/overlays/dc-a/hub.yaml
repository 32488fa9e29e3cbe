# Aliases for the hub's synchronizers, under the names that are in their certificates and that they
# advertise to learners. Put the DNS names of their load balancers here.
apiVersion: v1
kind: Service
metadata:
  name: synchronizer-0
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  type: ExternalName
  externalName: synchronizer-0.hub.example.com
---
apiVersion: v1
kind: Service
metadata:
  name: synchronizer-1
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  type: ExternalName
  externalName: synchronizer-1.hub.example.com
---
# Replace 0.0.0.0/0 with the addresses of those load balancers.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: learner-to-hub
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: learner
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 0.0.0.0/0}
      ports:
        - {protocol: TCP, port: 50051}
