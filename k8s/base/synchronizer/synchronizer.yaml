# Two synchronizers, each with its own store. One leads and the other is the standby. Both are
# Ready, and learners reach each through its own Service.
#
# Secret `synchronizer`: `key` signs leadership claims, and `redis-password` is Redis's password.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synchronizer
spec:
  serviceName: synchronizer
  replicas: 2
  # They discover each other, so neither waits for the other to start.
  podManagementPolicy: Parallel
  # A rolling update replaces the second pod only after the first has stayed in sync (Ready).
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: synchronizer
  template:
    metadata:
      labels:
        app.kubernetes.io/component: synchronizer
    spec:
      serviceAccountName: synchronizer
      automountServiceAccountToken: false
      # A Service called diloco-... would become variables DILOCO_..., which no setting knows.
      enableServiceLinks: false
      # PID 1 ignores SIGTERM until it has a handler. With the pause container as PID 1, a stop
      # works at once.
      shareProcessNamespace: true
      priorityClassName: diloco-synchronizer
      # Longer than drain_s (10 s), so the leader can finish rounds in flight and release its lease.
      terminationGracePeriodSeconds: 60
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            # Prefer separate nodes even if an overlay makes the spread below optional: the
            # scheduler ignores optional spread constraints on nodes without a zone.
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/part-of: decoupled-diloco
                    app.kubernetes.io/component: synchronizer
            - weight: 20
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/part-of: decoupled-diloco
                    app.kubernetes.io/component: redis
      topologySpreadConstraints:
        # On nodes of their own, as long as there are two that take pods.
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: synchronizer
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: synchronizer
      securityContext: &pod-security
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Writes settings and corpus; the same in every pod, for image and settings are the same.
        - name: prepare
          image: decoupled-diloco/synchronizer
          imagePullPolicy: IfNotPresent
          command: [diloco, prepare, --run-dir=/var/lib/diloco/run]
          envFrom:
            - configMapRef: {name: run}
          env:
            - {name: OMP_NUM_THREADS, value: "1"}
          resources: &resources
            # Memory: 0.3 GB for Python and gRPC
            #   + 17 B per parameter: published copy, residual and momentum in fp32, recent updates
            #       and the rounds in flight
            #   + DILOCO_MAX_STAGED_MB: pushes in flight
            # This is enough for 45M parameters; 100M need 0.3 + 1.6 + 0.5 GiB. The request equals
            # the limit, so node memory pressure does not evict the leader.
            # docs/scale-out.md has the formulas.
            requests: {cpu: 500m, memory: 1536Mi, ephemeral-storage: 512Mi}
            limits: {cpu: "2", memory: 1536Mi, ephemeral-storage: 4Gi}
          securityContext: &container-security
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: run, mountPath: /var/lib/diloco/run}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: synchronizer
          image: decoupled-diloco/synchronizer
          imagePullPolicy: IfNotPresent
          # Each synchronizer's peer is the other one.
          command: [sh, -c]
          args:
            - |
              case "$POD_NAME" in
                *-0) peer="${POD_NAME%-0}-1" ;;
                *) peer="${POD_NAME%-*}-0" ;;
              esac
              exec diloco-synchronizer serve \
                --config=/var/lib/diloco/run/synchronizer.toml \
                --trainer-json-file=/var/lib/diloco/run/trainer.json \
                --advertise="$POD_NAME:50051" --peers="$peer:50051"
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: {name: synchronizer, key: redis-password}
            - {name: DILOCO_REDIS, value: "redis://:$(REDIS_PASSWORD)@redis:6379"}
            - {name: DILOCO_ADDRESS, value: "0.0.0.0:50051"}
            # Status page, metrics and probes: plaintext and read-only.
            - {name: DILOCO_HTTP_ADDRESS, value: "0.0.0.0:8080"}
            - {name: DILOCO_STORE, value: /var/lib/diloco/state/store}
            - {name: DILOCO_JOURNAL, value: /var/lib/diloco/state/journal.jsonl}
            - {name: DILOCO_KEY_FILE, value: /etc/diloco/key/key}
            - {name: DILOCO_MAX_STAGED_MB, value: "512"}
            - {name: OMP_NUM_THREADS, value: "1"}
          ports:
            - {name: grpc, containerPort: 50051}
            - {name: http, containerPort: 8080}
          # Liveness passes from the first second, even while a large store is loading. It checks
          # neither Redis nor the disk, since a restart mends neither. The leader and an in-sync
          # standby are Ready, unless their disk hangs. A drain or an update waits for that before it
          # takes the other pod.
          startupProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 120 # 10 minutes, for images that load slowly
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 20
            timeoutSeconds: 10
            failureThreshold: 6
          resources: *resources
          securityContext: *container-security
          volumeMounts:
            - {name: state, mountPath: /var/lib/diloco/state}
            - {name: run, mountPath: /var/lib/diloco/run}
            - {name: key, mountPath: /etc/diloco/key, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: run
          emptyDir: {sizeLimit: 1Gi}
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
        - name: key
          secret:
            secretName: synchronizer
            defaultMode: 0440
            items:
              - {key: key, path: key}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
  volumeClaimTemplates:
    - metadata:
        name: state
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          # With the default settings, 41 B per parameter: 12 of checkpoints, 4 of replaced ones that
          # are still retained, and 25 of log. Each kept snapshot adds 27 B. This is enough for 100M
          # parameters with two snapshots. A lower DILOCO_CHECKPOINT_EVERY shortens the log.
          requests: {storage: 10Gi}
