apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: any
spec:
  template:
    spec:
      containers:
        - name: shard
          env:
            - {name: DILOCO_TLS_CERT, value: /etc/diloco/tls/tls.crt}
            - {name: DILOCO_TLS_KEY, value: /etc/diloco/tls/tls.key}
            - {name: DILOCO_TLS_CA, value: /etc/diloco/tls/ca.crt}
            - {name: DILOCO_DENIED_FILE, value: /etc/diloco/denied/names}
          volumeMounts:
            - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
            - {name: denied, mountPath: /etc/diloco/denied, readOnly: true}
      volumes:
        - name: denied
          configMap: {name: denied}
