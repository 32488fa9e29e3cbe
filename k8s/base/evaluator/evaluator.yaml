# Evaluates the published copy periodically. Writes the model when the run ends or the pod stops.
apiVersion: batch/v1
kind: Job
metadata:
  name: evaluator
spec:
  backoffLimit: 50
  podReplacementPolicy: Failed
  podFailurePolicy: # same as for learners
    rules:
      - action: Ignore
        onPodConditions:
          - {type: DisruptionTarget, status: "True"}
      - action: FailJob
        onExitCodes:
          operator: In
          values: [64, 65]
      - action: Ignore
        onExitCodes:
          operator: In
          values: [75, 143]
  template:
    metadata:
      labels:
        app.kubernetes.io/component: evaluator
    spec:
      restartPolicy: Never
      serviceAccountName: evaluator
      automountServiceAccountToken: false
      enableServiceLinks: false
      shareProcessNamespace: true
      priorityClassName: diloco-learner
      terminationGracePeriodSeconds: 120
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
            # 0.7 GiB for Python and torch + 8 B per parameter + activations.
            requests: {cpu: 200m, memory: 1Gi, ephemeral-storage: 64Mi}
            limits: {cpu: "1", memory: 1Gi, ephemeral-storage: 2Gi}
          securityContext: &container-security
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts: &mounts
            - {name: run, mountPath: /var/lib/diloco/run}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: evaluator
          image: decoupled-diloco/learner
          imagePullPolicy: IfNotPresent
          command: [diloco-learner, evaluate]
          env:
            - {name: DILOCO_ADDRESS, value: "synchronizer-0:50051,synchronizer-1:50051"}
            - {name: DILOCO_RUN_DIR, value: /var/lib/diloco/run}
            - {name: DILOCO_EVERY, value: "50"}
            - {name: OMP_NUM_THREADS, value: "1"}
          readinessProbe:
            exec:
              command: [diloco-health, writing, /var/lib/diloco/run, --name=evaluator]
            initialDelaySeconds: 10
            periodSeconds: 20
            timeoutSeconds: 15
            failureThreshold: 3
          resources: *resources
          securityContext: *container-security
          volumeMounts: *mounts
      volumes:
        - name: run
          persistentVolumeClaim: {claimName: evaluator}
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
---
# A run directory: corpus, metrics, and the model in model/.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: evaluator
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests: {storage: 5Gi}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: evaluator
automountServiceAccountToken: false
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: evaluator
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: evaluator
  policyTypes: [Ingress, Egress]
  egress:
    - to:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: synchronizer
      ports:
        - {protocol: TCP, port: 50051}
