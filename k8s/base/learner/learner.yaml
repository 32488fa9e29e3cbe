# The learners of one datacenter. They only make outbound connections. Index I has the learner id
# `$DATACENTER-I` across pod restarts. There is no disruption budget, since the run never waits for
# a learner.
apiVersion: batch/v1
kind: Job
metadata:
  name: learner
  # With Kueue: labels {kueue.x-k8s.io/queue-name: YOURS} here, and `suspend: true` below.
spec:
  completionMode: Indexed
  # Elastic: `kubectl patch job learner -p '{"spec":{"parallelism":4,"completions":4}}'`
  completions: 2
  parallelism: 2
  # Failures count per index, so one learner's permanent failure stops no other.
  backoffLimitPerIndex: 50
  # A replacement starts only after the old pod is gone, so two pods never share a learner id.
  podReplacementPolicy: Failed
  # The exit codes are those of decoupled_diloco.errors, and the first matching rule applies. Other
  # codes count towards backoffLimitPerIndex: 70 (internal), 74 (disk), 137 (killed, e.g. out of
  # memory).
  podFailurePolicy:
    rules:
      # Evicted, drained, preempted or node lost: not counted as a failure.
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      # A restart would fail again after 64 (bad settings) or 65 (wrong model, corpus or run, or
      # fenced). A custom training loop exits with 80 when an operator drains it.
      - action: FailIndex
        onExitCodes:
          operator: In
          values: [64, 65, 80]
      # 75: no leader within join_timeout_s. 143: SIGTERM, e.g. from `kubectl delete pod`.
      - action: Ignore
        onExitCodes:
          operator: In
          values: [75, 143]
  template:
    metadata:
      labels:
        app.kubernetes.io/component: learner
    spec:
      restartPolicy: Never
      serviceAccountName: learner
      automountServiceAccountToken: false
      enableServiceLinks: false
      shareProcessNamespace: true
      priorityClassName: diloco-learner
      # Enough to finish the current inner step and notify the synchronizer.
      terminationGracePeriodSeconds: 60
      # For nodes without a zone, where the scheduler ignores both spread constraints below.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/part-of: decoupled-diloco
                    app.kubernetes.io/component: learner
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: learner
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: learner
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      initContainers:
        # Writes the corpus. A large one is prepared once, into a volume that takes the place of `run`.
        - name: prepare
          image: decoupled-diloco/learner
          imagePullPolicy: IfNotPresent
          command: [diloco, prepare, --run-dir=/var/lib/diloco/run]
          envFrom:
            - configMapRef: {name: run}
          env:
            - {name: OMP_NUM_THREADS, value: "1"}
          resources: &resources
            # Memory on a CPU: 0.7 GiB for Python and torch
            #   + 16 B per parameter: weights, gradient and AdamW's two moments in fp32 (on a GPU: there)
            #   + 8 B per parameter: published copy and copies that are due next
            #   + activations, by batch size, sequence length and layers
            requests: {cpu: 500m, memory: 1536Mi, ephemeral-storage: 512Mi}
            limits: {cpu: "2", memory: 1536Mi, ephemeral-storage: 3Gi}
          securityContext: &container-security
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: run, mountPath: /var/lib/diloco/run}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: learner
          image: decoupled-diloco/learner
          imagePullPolicy: IfNotPresent
          command: [diloco-learner, train]
          env:
            - name: DATACENTER
              valueFrom:
                configMapKeyRef: {name: learner, key: DATACENTER}
            - name: LEARNER_INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
            - {name: DILOCO_LEARNER_ID, value: $(DATACENTER)-$(LEARNER_INDEX)}
            - name: DILOCO_ADDRESS
              valueFrom:
                configMapKeyRef: {name: learner, key: SYNCHRONIZERS}
            - name: DILOCO_PACE
              valueFrom:
                configMapKeyRef: {name: learner, key: PACE}
            - {name: DILOCO_RUN_DIR, value: /var/lib/diloco/run}
            - {name: DILOCO_METRICS_ADDRESS, value: "0.0.0.0:8080"}
            # `diloco drain` ends its index as done, so that the Job can still be complete.
            - {name: DILOCO_DRAINED_EXIT_CODE, value: "0"}
            - {name: HEALTH_NEEDS_STEP, value: "true"}
            - {name: OMP_NUM_THREADS, value: "1"}
          ports:
            - {name: metrics, containerPort: 8080}
          # Ready means a step within the last minute. There is no liveness probe: a partitioned
          # learner waits when its leased data runs out, and a restart would discard its work.
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - diloco-health writing /var/lib/diloco/run --name="$DILOCO_LEARNER_ID" --max-age=60
            initialDelaySeconds: 10
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 3
          resources: *resources
          securityContext: *container-security
          volumeMounts: *mounts
      volumes:
        - name: run
          emptyDir: {sizeLimit: 2Gi}
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: learner
automountServiceAccountToken: false
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: learner
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: learner
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: synchronizer
      ports:
        - {protocol: TCP, port: 50051}
