apiVersion: v1
kind: ServiceAccount
metadata:
  name: owner
automountServiceAccountToken: false
---
# The StatefulSet names it, and that field cannot change.
apiVersion: v1
kind: Service
metadata:
  name: owner
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: owner
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
