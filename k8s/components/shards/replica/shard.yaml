# Gives each pod a DNS name. A shard must be reachable before it is ready; see its readiness probe.
apiVersion: v1
kind: Service
metadata:
  name: shard
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: shard
  ports:
    - {name: grpc, port: 50051, targetPort: grpc}
---
# A shard gets its place and the run's settings from its synchronizer, so it needs no `prepare`.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shard
spec:
  serviceName: shard
  # As many as DILOCO_SHARD_ADDRESSES of the synchronizers lists.
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: shard
  template:
    spec:
      serviceAccountName: shard
      automountServiceAccountToken: false
      enableServiceLinks: false
      shareProcessNamespace: true
      # Every merge depends on every shard of the leader.
      priorityClassName: diloco-synchronizer
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            # Merging pauses while a lost node holds parts of both replicas.
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchExpressions:
                    - {key: decoupled-diloco/shard-of, operator: In, values: [OTHER]}
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchExpressions:
                    - {key: statefulset.kubernetes.io/pod-name, operator: In, values: [OTHER]}
            # A shard adds bandwidth only with a link of its own.
            - weight: 20
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchExpressions:
                    - {key: decoupled-diloco/shard-of, operator: Exists}
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: shard
          image: decoupled-diloco/synchronizer
          imagePullPolicy: IfNotPresent
          command: [diloco-synchronizer, shard]
          env:
            - {name: DILOCO_ADDRESS, value: "0.0.0.0:50051"}
            # For probes, which have no certificate.
            - {name: DILOCO_HEALTH_ADDRESS, value: "0.0.0.0:50052"}
            - {name: DILOCO_STORE, value: /var/lib/diloco/state/store}
            - {name: OMP_NUM_THREADS, value: "1"}
          ports:
            - {name: grpc, containerPort: 50051}
          # A shard answers with or without its synchronizer, whose own readiness says whether the
          # replica can take over.
          startupProbe:
            grpc: {port: 50052}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120
          readinessProbe:
            grpc: {port: 50052}
            # Longer than the synchronizer's probe needs to notice the restart, so that the
            # disruption budget never counts both as ready too early.
            initialDelaySeconds: 20
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          livenessProbe:
            grpc: {port: 50052}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources:
            # A synchronizer's figures apply to the parameters that the shard holds: 45M here.
            requests: {cpu: 500m, memory: 1536Mi, ephemeral-storage: 64Mi}
            limits: {cpu: "2", memory: 1536Mi, ephemeral-storage: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: state, mountPath: /var/lib/diloco/state}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # Checkpoints and log of its parameters. Snapshots lie with the synchronizers.
          requests: {storage: 5Gi}
