# A StatefulSet only for its stable names, since an owner is stateless. There is no disruption
# budget, because a run continues without owners.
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
      affinity:
        podAntiAffinity:
          # It adds bandwidth only with a link of its own.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/part-of: decoupled-diloco
                  matchExpressions:
                    - {key: app.kubernetes.io/component, operator: In, values: [owner, synchronizer]}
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
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: DILOCO_ADDRESS, value: "0.0.0.0:50051"}
            - {name: DILOCO_ADVERTISE, value: "$(POD_NAME).owner:50051"}
            - {name: DILOCO_PEERS, value: "synchronizer-0:50051,synchronizer-1:50051"}
            # For probes, which have no certificate.
            - {name: DILOCO_HEALTH_ADDRESS, value: "0.0.0.0:50052"}
            - {name: DILOCO_KEY_FILE, value: /etc/diloco/key/key}
            - {name: DILOCO_MAX_STAGED_MB, value: "512"}
            - {name: OMP_NUM_THREADS, value: "1"}
          ports:
            - {name: grpc, containerPort: 50051}
          # It answers with or without a leader.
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
            # Same as for a synchronizer, which holds everything that an owner does plus the model.
            requests: {cpu: 500m, memory: 1536Mi, ephemeral-storage: 64Mi}
            limits: {cpu: "2", memory: 1536Mi, ephemeral-storage: 512Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: key, mountPath: /etc/diloco/key, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tmp
          emptyDir: {sizeLimit: 256Mi}
        - name: key
          secret:
            secretName: synchronizer
            defaultMode: 0440
            items:
              - {key: key, path: key}
