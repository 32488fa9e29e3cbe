# Each finds its own certificate by its name; a renewed one appears in the files without a restart.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synchronizer
spec:
  template:
    spec:
      containers:
        - name: synchronizer
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - {name: DILOCO_TLS_CERT, value: /etc/diloco/tls/$(POD_NAME)/tls.crt}
            - {name: DILOCO_TLS_KEY, value: /etc/diloco/tls/$(POD_NAME)/tls.key}
            - {name: DILOCO_TLS_CA, value: /etc/diloco/tls/$(POD_NAME)/ca.crt}
            - {name: DILOCO_DENIED_FILE, value: /etc/diloco/denied/names}
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: {name: synchronizer, key: redis-password}
            - {name: DILOCO_REDIS, value: "rediss://synchronizer:$(REDIS_PASSWORD)@redis:6379"}
            - {name: DILOCO_REDIS_CERT, value: $(DILOCO_TLS_CERT)}
            - {name: DILOCO_REDIS_KEY, value: $(DILOCO_TLS_KEY)}
            - {name: DILOCO_REDIS_CA, value: $(DILOCO_TLS_CA)}
            # Only probes, status page and metrics. The network policies control access.
            - {name: DILOCO_HTTP_INSECURE, value: "true"}
          volumeMounts:
            - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
            - {name: denied, mountPath: /etc/diloco/denied, readOnly: true}
      volumes:
        - name: denied
          configMap: {name: denied}
        - name: tls
          projected:
            defaultMode: 0440
            sources:
              - secret:
                  name: synchronizer-0-tls
                  items:
                    - {key: tls.crt, path: synchronizer-0/tls.crt}
                    - {key: tls.key, path: synchronizer-0/tls.key}
                    - {key: ca.crt, path: synchronizer-0/ca.crt}
              - secret:
                  name: synchronizer-1-tls
                  items:
                    - {key: tls.crt, path: synchronizer-1/tls.crt}
                    - {key: tls.key, path: synchronizer-1/tls.key}
                    - {key: ca.crt, path: synchronizer-1/ca.crt}
