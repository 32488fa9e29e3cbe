# A model of half a million parameters, on nodes that may be small.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synchronizer
spec:
  template:
    spec:
      initContainers:
        - name: prepare
          resources: &resources
            requests: {cpu: 100m, memory: 512Mi, ephemeral-storage: 64Mi}
            limits: {cpu: "2", memory: 512Mi, ephemeral-storage: 4Gi}
      containers:
        - name: synchronizer
          env:
            - {name: DILOCO_MAX_STAGED_MB, value: "128"}
          resources: *resources
