# The hub's Redis under the name that is in its certificate: put the DNS name of its load balancer here.
apiVersion: v1
kind: Service
metadata:
  name: redis
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  type: ExternalName
  externalName: redis.hub.example.com
---
# As a standby it follows the hub. In both directions, replace 0.0.0.0/0 with the other clusters'
# addresses.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: synchronizer-to-hub
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: synchronizer
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - ipBlock: {cidr: 0.0.0.0/0}
      ports:
        - {protocol: TCP, port: 50051}
  egress:
    - to:
        - ipBlock: {cidr: 0.0.0.0/0}
      ports:
        - {protocol: TCP, port: 50051}
        - {protocol: TCP, port: 6379}
