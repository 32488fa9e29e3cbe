apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: owner
spec:
  template:
    spec:
      containers:
        - name: owner
          env:
            - {name: DILOCO_INSECURE, value: "true"}
