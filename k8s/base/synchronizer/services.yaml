# Selects all synchronizers, for the StatefulSet and for scraping.
apiVersion: v1
kind: Service
metadata:
  name: synchronizer
  labels:
    decoupled-diloco/scrape: "true"
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: synchronizer
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
    - {name: http, port: 8080, targetPort: http}
---
# One Service per synchronizer: clients ask each process whether it leads, so there must be no load
# balancing. A synchronizer that is not ready is reachable too.
apiVersion: v1
kind: Service
metadata:
  name: synchronizer-0
spec:
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: synchronizer
    statefulset.kubernetes.io/pod-name: synchronizer-0
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
---
apiVersion: v1
kind: Service
metadata:
  name: synchronizer-1
spec:
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: synchronizer
    statefulset.kubernetes.io/pod-name: synchronizer-1
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
