# These pods only answer health checks, so they need no network policy and no disruption budget.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: owner
spec:
  serviceName: owner
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: owner
  template:
    metadata:
      labels:
        app.kubernetes.io/component: owner
    spec:
      serviceAccountName: owner
      automountServiceAccountToken: false
      enableServiceLinks: false
      shareProcessNamespace: true
      # Not the synchronizers' priority: an owner must not preempt a learner.
      priorityClassName: diloco-learner
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: owner
          image: decoupled-diloco/synchronizer
          imagePullPolicy: IfNotPresent
          command: [diloco-synchronizer, own]
          env:
            - {name: DILOCO_ADDRESS, value: "0.0.0.0:50051"}
            # For probes, which have no certificate.
            - {name: DILOCO_HEALTH_ADDRESS, value: "0.0.0.0:50052"}
            - {name: OMP_NUM_THREADS, value: "1"}
          ports:
            - {name: grpc, containerPort: 50051}
          startupProbe:
            grpc: {port: 50052}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          readinessProbe:
            grpc: {port: 50052}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          livenessProbe:
            grpc: {port: 50052}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            requests: {cpu: 10m, memory: 256Mi, ephemeral-storage: 64Mi}
            limits: {cpu: "1", memory: 256Mi, ephemeral-storage: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
