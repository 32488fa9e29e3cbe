{{/* The containers of Redis: one server alone, or a server and a Sentinel in each of three pods. */}}

{{/* Only the commands that the membership and lease scripts call, and only on the keys of runs. */}}
{{- define "diloco.redisRules" -}}
~diloco:* resetchannels -@all +evalsha +script|load +get +set +setnx +del +hget +hset +hmget +zadd +zrem +zrangebyscore +pttl +pexpire +time +role +info +wait +select
{{- end }}

{{/* Arguments: the root context, port. */}}
{{- define "diloco.redisListen" }}
{{- if include "diloco.hasTls" (index . 0) -}}
--port 0 --tls-port {{ index . 1 }} --tls-cert-file /etc/redis-tls/tls.crt --tls-key-file /etc/redis-tls/tls.key --tls-ca-cert-file /etc/redis-tls/ca.crt --tls-auth-clients yes
{{- if (index . 0).Values.redis.sentinel }} --tls-replication yes{{ end }}
{{- else -}}
--port {{ index . 1 }}
{{- end }}
{{- end }}

{{/* Redis syncs every write to disk before it answers; see docs/redis.md. */}}
{{- define "diloco.redisStorage" -}}
--dir /data --appendonly yes --appendfsync always --auto-aof-rewrite-min-size 8mb
{{- end }}

{{- define "diloco.redisCli" -}}
redis-cli{{ if include "diloco.hasTls" . }} --tls --cacert /etc/redis-tls/ca.crt --cert /etc/redis-tls/tls.crt --key /etc/redis-tls/tls.key{{ end }}
{{- end }}

{{/* Arguments: the root context, the name of container and port, port, and the readiness command. */}}
{{- define "diloco.redisCommon" }}
{{- $root := index . 0 -}}
name: {{ index . 1 }}
image: {{ $root.Values.redis.image | quote }}
ports:
  - {name: {{ index . 1 }}, containerPort: {{ index . 2 }}}
startupProbe:
  tcpSocket: {port: {{ index . 1 }}}
  periodSeconds: 5
  failureThreshold: 60
readinessProbe:
  exec:
    command: [sh, -c, {{ index . 3 | quote }}]
  periodSeconds: 10
  timeoutSeconds: 5
livenessProbe:
  tcpSocket: {port: {{ index . 1 }}}
  periodSeconds: 20
  timeoutSeconds: 5
  failureThreshold: 6
resources:
  requests: {cpu: 50m, memory: 64Mi, ephemeral-storage: 64Mi}
  limits: {cpu: 500m, memory: 128Mi, ephemeral-storage: 128Mi}
volumeMounts:
  - {name: data, mountPath: /data}
  - {name: tmp, mountPath: /tmp}
  {{- if include "diloco.hasTls" $root }}
  - {name: tls, mountPath: /etc/redis-tls, readOnly: true}
  {{- end }}
  {{- if $root.Values.redis.sentinel }}
  - {name: tmp, mountPath: /etc/hosts, subPath: hosts, readOnly: true}
  {{- end }}
{{- end }}

{{- define "diloco.singleRedis" }}
{{- $tls := include "diloco.hasTls" . }}
{{- $words := print (include "diloco.redisListen" (list . 6379)) " " (include "diloco.redisStorage" .) " --save  " }}
{{- if $tls }}
{{- $words = print $words "--user default off resetpass ~* +@all --user synchronizer on >$(REDIS_PASSWORD) " (include "diloco.redisRules" .) " --user pod on >$(REDISCLI_AUTH) resetchannels -@all +ping +flushall" }}
{{- else }}
{{- $words = print $words "--requirepass $(REDISCLI_AUTH)" }}
{{- end }}
{{- include "diloco.redisCommon" (list . "redis" 6379 (print (include "diloco.redisCli" .) (ternary "" " --user pod" (empty $tls)) " ping | grep -q PONG")) }}
command: [redis-server]
# The two spaces after --save give it an empty argument.
args: {{ splitList " " $words | toJson }}
env:
  - name: {{ if $tls }}REDIS_PASSWORD{{ else }}REDISCLI_AUTH{{ end }}
    valueFrom:
      secretKeyRef: {name: {{ include "diloco.secretName" . }}, key: redis-password}
  {{- if $tls }}
  - name: POD_UID
    valueFrom:
      fieldRef: {fieldPath: metadata.uid}
  - {name: REDISCLI_AUTH, value: $(REDIS_PASSWORD)-$(POD_UID)}
  {{- end }}
{{- end }}

{{/* Replicas, Sentinels and probes log in as `admin`, whose password the synchronizers lack. */}}
{{- define "diloco.sentinelVariables" -}}
env:
  - name: POD_NAME
    valueFrom:
      fieldRef: {fieldPath: metadata.name}
  - name: REDIS_PASSWORD
    valueFrom:
      secretKeyRef: {name: {{ include "diloco.secretName" . }}, key: redis-password}
  - name: REDISCLI_AUTH
    valueFrom:
      secretKeyRef: {name: {{ include "diloco.secretName" . }}, key: redis-admin-password}
{{- end }}

{{/* Sentinel records a server's role in redis.conf. Only that line is kept across restarts. */}}
{{- define "diloco.replicatedRedis" }}
{{- include "diloco.redisCommon" (list . "redis" 6379 (print (include "diloco.redisCli" .) " -p 6379 --user admin info replication | grep -qE 'role:master|master_link_status:up'")) }}
{{ include "diloco.sentinelVariables" . }}
command: [sh, -ec]
args:
  - |
    cat > /tmp/redis.acl <<END
    user default off ~* +@all
    user synchronizer on >$REDIS_PASSWORD {{ include "diloco.redisRules" . }}
    user admin on >$REDISCLI_AUTH ~* &* +@all
    END
    if [ -e /data/redis.conf ]; then
      sed -n '/^replicaof /p' /data/redis.conf
    elif [ "$POD_NAME" != redis-0 ]; then
      echo "replicaof redis-0 6379"
    fi > /data/redis.new
    sync /data/redis.new
    mv /data/redis.new /data/redis.conf
    exec redis-server /data/redis.conf {{ include "diloco.redisListen" (list . 6379) }} \
      {{ include "diloco.redisStorage" . }} --save '' \
      --aclfile /tmp/redis.acl --masteruser admin --masterauth "$REDISCLI_AUTH" \
      --replica-announce-ip "$POD_NAME" --repl-diskless-sync-delay 0
{{- end }}

{{/*
Sentinel records the current primary in sentinel.conf. If it forgot that, it could return to a first
primary whose data is old. It is ready once it knows both replicas and can reach a quorum.
*/}}
{{- define "diloco.sentinel" }}
{{- $cli := print (include "diloco.redisCli" .) " -p 26379 --user admin" }}
{{- include "diloco.redisCommon" (list . "sentinel" 26379 (print $cli " info sentinel | grep -q slaves=2 && " $cli " sentinel ckquorum diloco | grep -q ^OK")) }}
{{ include "diloco.sentinelVariables" . }}
command: [sh, -ec]
args:
  - |
    cat > /tmp/sentinel.acl <<END
    user default off
    user synchronizer on >$REDIS_PASSWORD -@all +sentinel|get-master-addr-by-name
    user admin on >$REDISCLI_AUTH ~* &* +@all
    END
    if [ -e /data/sentinel.conf ]; then
      grep -E '^sentinel (monitor|myid|known-[a-z]+|[a-z]+-epoch) ' /data/sentinel.conf
    else
      echo "sentinel monitor diloco redis-0 6379 2"
    fi > /data/sentinel.new
    cat >> /data/sentinel.new <<END
    sentinel down-after-milliseconds diloco 5000
    sentinel failover-timeout diloco 5000
    sentinel auth-user diloco admin
    sentinel auth-pass diloco $REDISCLI_AUTH
    sentinel sentinel-user admin
    sentinel sentinel-pass $REDISCLI_AUTH
    sentinel resolve-hostnames yes
    sentinel announce-hostnames yes
    sentinel announce-ip $POD_NAME
    END
    sync /data/sentinel.new
    mv /data/sentinel.new /data/sentinel.conf
    exec redis-server /data/sentinel.conf --sentinel {{ include "diloco.redisListen" (list . 26379) }} \
      --aclfile /tmp/sentinel.acl
{{- end }}
