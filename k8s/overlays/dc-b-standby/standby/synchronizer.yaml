# Its certificate is issued in the hub. `ordinals` takes Kubernetes 1.27 or later.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: synchronizer
spec:
  replicas: 1
  ordinals: {start: 2}
  template:
    spec:
      containers:
        - name: synchronizer
          env:
            - {name: DILOCO_TLS_CERT, value: /etc/diloco/tls/tls.crt}
            - {name: DILOCO_TLS_KEY, value: /etc/diloco/tls/tls.key}
            - {name: DILOCO_TLS_CA, value: /etc/diloco/tls/ca.crt}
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
          secret: {secretName: synchronizer-2-tls, defaultMode: 0440}
