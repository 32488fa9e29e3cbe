# Redis requires TLS and a client certificate on its only port. It reads its files once, so after a
# renewal (20 days) run `kubectl -n diloco rollout restart statefulset/redis`. Training continues
# meanwhile.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: redis
spec:
  template:
    spec:
      containers:
        - name: redis
          args:
            - --port
            - "0"
            - --tls-port
            - "6379"
            - --tls-cert-file
            - /etc/redis-tls/tls.crt
            - --tls-key-file
            - /etc/redis-tls/tls.key
            - --tls-ca-cert-file
            - /etc/redis-tls/ca.crt
            - --tls-auth-clients
            - "yes"
            - --dir
            - /data
            - --appendonly
            - "yes"
            - --appendfsync
            - always
            # Rewrite the append-only file long before it fills its volume.
            - --auto-aof-rewrite-min-size
            - 8mb
            - --save
            - ""
            # No client can log in as this user. Redis replays its append-only file under these
            # rules.
            - --user
            - default
            - "off"
            - resetpass
            - "~*"
            - +@all
            # Only the commands that the membership and lease scripts call, and only on the keys of
            # runs.
            - --user
            - synchronizer
            - "on"
            - ">$(REDIS_PASSWORD)"
            - "~diloco:*"
            - resetchannels
            - "-@all"
            - +evalsha
            - +script|load
            - +get
            - +set
            - +setnx
            - +del
            - +hget
            - +hset
            - +hmget
            - +zadd
            - +zrem
            - +zrangebyscore
            - +pttl
            - +pexpire
            - +time
            - +role
            - +wait
            - +select
            # For redis-cli in this pod: the probe, and fault `redis-empty`, which takes the last user.
            - --user
            - pod
            - "on"
            - ">$(REDISCLI_AUTH)"
            - resetchannels
            - "-@all"
            - +ping
            - +flushall
          env:
            - name: REDIS_PASSWORD
              valueFrom:
                secretKeyRef: {name: synchronizer, key: redis-password}
            - name: POD_UID
              valueFrom:
                fieldRef: {fieldPath: metadata.uid}
            - name: REDISCLI_AUTH # synchronizers know only half of it
              value: $(REDIS_PASSWORD)-$(POD_UID)
              valueFrom: null
          readinessProbe:
            exec:
              command:
                - sh
                - -c
                - >-
                  redis-cli --tls --cacert /etc/redis-tls/ca.crt --cert /etc/redis-tls/tls.crt
                  --key /etc/redis-tls/tls.key --user pod ping | grep -q PONG
          volumeMounts:
            - {name: tls, mountPath: /etc/redis-tls, readOnly: true}
      volumes:
        - name: tls
          secret: {secretName: redis-tls, defaultMode: 0440}
