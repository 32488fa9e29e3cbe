# All pods of a Job share one volume definition, so each sees the keys of all learners of its Job
# and uses its own. Missing Secrets are skipped and may be created later. For more than eight
# learners, add entries.
apiVersion: batch/v1
kind: Job
metadata:
  name: learner
spec:
  template:
    spec:
      initContainers:
        # Waits for the certificate, because a learner would fail permanently without it.
        - name: certificate
          image: decoupled-diloco/learner
          imagePullPolicy: IfNotPresent
          command: [sh, -c]
          args:
            - |
              until [ -s "/etc/diloco/tls/$LEARNER_INDEX/tls.crt" ]; do
                echo "Secret learner-tls-$LEARNER_INDEX is not there yet, or its files are not"
                sleep 10
              done
          env:
            - name: LEARNER_INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
          resources:
            requests: {cpu: 10m, memory: 32Mi, ephemeral-storage: 16Mi}
            limits: {cpu: 100m, memory: 32Mi, ephemeral-storage: 16Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      containers:
        - name: learner
          env:
            - name: LEARNER_INDEX
              valueFrom:
                fieldRef: {fieldPath: "metadata.annotations['batch.kubernetes.io/job-completion-index']"}
            - {name: DILOCO_TLS_CERT, value: /etc/diloco/tls/$(LEARNER_INDEX)/tls.crt}
            - {name: DILOCO_TLS_KEY, value: /etc/diloco/tls/$(LEARNER_INDEX)/tls.key}
            - {name: DILOCO_TLS_CA, value: /etc/diloco/tls/$(LEARNER_INDEX)/ca.crt}
            - {name: DILOCO_HTTP_INSECURE, value: "true"} # metrics only
          volumeMounts:
            - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
      volumes:
        - name: tls
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: learner-tls-0
                  optional: true
                  items:
                    - {key: tls.crt, path: 0/tls.crt}
                    - {key: tls.key, path: 0/tls.key}
                    - {key: ca.crt, path: 0/ca.crt}
              - secret:
                  name: learner-tls-1
                  optional: true
                  items:
                    - {key: tls.crt, path: 1/tls.crt}
                    - {key: tls.key, path: 1/tls.key}
                    - {key: ca.crt, path: 1/ca.crt}
              - secret:
                  name: learner-tls-2
                  optional: true
                  items:
                    - {key: tls.crt, path: 2/tls.crt}
                    - {key: tls.key, path: 2/tls.key}
                    - {key: ca.crt, path: 2/ca.crt}
              - secret:
                  name: learner-tls-3
                  optional: true
                  items:
                    - {key: tls.crt, path: 3/tls.crt}
                    - {key: tls.key, path: 3/tls.key}
                    - {key: ca.crt, path: 3/ca.crt}
              - secret:
                  name: learner-tls-4
                  optional: true
                  items:
                    - {key: tls.crt, path: 4/tls.crt}
                    - {key: tls.key, path: 4/tls.key}
                    - {key: ca.crt, path: 4/ca.crt}
              - secret:
                  name: learner-tls-5
                  optional: true
                  items:
                    - {key: tls.crt, path: 5/tls.crt}
                    - {key: tls.key, path: 5/tls.key}
                    - {key: ca.crt, path: 5/ca.crt}
              - secret:
                  name: learner-tls-6
                  optional: true
                  items:
                    - {key: tls.crt, path: 6/tls.crt}
                    - {key: tls.key, path: 6/tls.key}
                    - {key: ca.crt, path: 6/ca.crt}
              - secret:
                  name: learner-tls-7
                  optional: true
                  items:
                    - {key: tls.crt, path: 7/tls.crt}
                    - {key: tls.key, path: 7/tls.key}
                    - {key: ca.crt, path: 7/ca.crt}
