# One Gateway for both synchronizers of a hub with hub.serviceType=ClusterIP; see k8s/README.md.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata:
  name: diloco
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  gatewayClassName: example # yours
  listeners:
    - name: synchronizers
      protocol: TLS
      port: 50051
      # TLS passthrough: the synchronizer itself authenticates the learner.
      tls: {mode: Passthrough}
      allowedRoutes:
        namespaces: {from: Same}
        kinds:
          - {group: gateway.networking.k8s.io, kind: TLSRoute}
---
# Routed by the server name (SNI) that a learner requests, which is the Service's name.
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata:
  name: synchronizer-0
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  parentRefs:
    - {name: diloco, sectionName: synchronizers}
  hostnames: [synchronizer-0]
  rules:
    - backendRefs:
        - {name: synchronizer-0, port: 50051}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata:
  name: synchronizer-1
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  parentRefs:
    - {name: diloco, sectionName: synchronizers}
  hostnames: [synchronizer-1]
  rules:
    - backendRefs:
        - {name: synchronizer-1, port: 50051}
