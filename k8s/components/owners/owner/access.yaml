apiVersion: v1
kind: ServiceAccount
metadata:
  name: owner
automountServiceAccountToken: false
---
# Gives each pod its name, owner-N.owner: learners are sent there once it has joined, ready or not.
apiVersion: v1
kind: Service
metadata:
  name: owner
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: owner
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: owner
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: owner
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: learner
      ports:
        - {protocol: TCP, port: 50051}
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: synchronizer
      ports:
        - {protocol: TCP, port: 50051}
