apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: owner
spec:
  template:
    spec:
      containers:
        - name: owner
          env:
            - {name: DILOCO_TLS_CERT, value: /etc/diloco/tls/tls.crt}
            - {name: DILOCO_TLS_KEY, value: /etc/diloco/tls/tls.key}
            - {name: DILOCO_TLS_CA, value: /etc/diloco/tls/ca.crt}
          volumeMounts:
            - {name: tls, mountPath: /etc/diloco/tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: owner-tls, defaultMode: 0440}
