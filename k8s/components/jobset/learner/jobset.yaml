# One learner, by default in one pod. For a learner that spans pods, raise completions and
# parallelism; its first pod is $JOBSET-learner-0-0.$JOBSET. Each learner has its own JobSet,
# because a failed child restarts all others in the set (the action RestartJob does not, but needs
# JobSet 0.12 and a feature gate).
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: learner
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: learner
spec:
  network:
    enableDNSHostnames: true
    publishNotReadyAddresses: true
  failurePolicy:
    maxRestarts: 10
    rules:
      # Failures that a restart cannot fix; see podFailurePolicy.
      - name: hopeless
        action: FailJobSet
        onJobFailureReasons: [PodFailurePolicy]
  replicatedJobs:
    - name: learner
      replicas: 1
      template:
        spec:
          completionMode: Indexed
          completions: 1
          parallelism: 1
          backoffLimit: 50
          podReplacementPolicy: Failed
          podFailurePolicy: # same as in the Job that this replaces
            rules:
              - action: Ignore
                onPodConditions:
                  - {type: DisruptionTarget, status: "True"}
              - action: FailJob
                onExitCodes:
                  operator: In
                  values: [64, 65, 80]
              - action: Ignore
                onExitCodes:
                  operator: In
                  values: [75, 143]
          template:
            metadata:
              labels:
                app.kubernetes.io/name: decoupled-diloco
                app.kubernetes.io/part-of: decoupled-diloco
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
                  volumeMounts:
                    - {name: run, mountPath: /var/lib/diloco/run}
                    - {name: tmp, mountPath: /tmp}
              containers:
                - name: learner
                  image: decoupled-diloco/learner
                  imagePullPolicy: IfNotPresent
                  command: [diloco-learner, train]
                  env:
                    - {name: LEARNER_INDEX, value: "0"} # first: the kustomization beside replaces it
                    - name: DATACENTER
                      valueFrom:
                        configMapKeyRef: {name: learner, key: DATACENTER}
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
                    - {name: DILOCO_TLS_CERT, value: /etc/diloco/tls/tls.crt}
                    - {name: DILOCO_TLS_KEY, value: /etc/diloco/tls/tls.key}
                    - {name: DILOCO_TLS_CA, value: /etc/diloco/tls/ca.crt}
                    - {name: DILOCO_HTTP_INSECURE, value: "true"} # metrics only
                  ports:
                    - {name: metrics, containerPort: 8080}
                  # Ready means a step within the last minute. There is no liveness probe: a
                  # partitioned learner waits when its leased data runs out, and a restart would
                  # discard its work.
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
                  volumeMounts:
                    - {name: run, mountPath: /var/lib/diloco/run}
                    - {name: tmp, mountPath: /tmp}
                    - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
              volumes:
                - name: tls # first, too
                  secret: {secretName: learner-tls-0, defaultMode: 0440}
                - name: run
                  emptyDir: {sizeLimit: 2Gi}
                - name: tmp
                  emptyDir: {sizeLimit: 256Mi}
