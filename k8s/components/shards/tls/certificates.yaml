# One for each StatefulSet, because its pods have the same volumes. The names allow up to eight shards.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: synchronizer-0-shard
spec:
  secretName: synchronizer-0-shard-tls
  duration: 720h
  renewBefore: 240h
  dnsNames:
    - synchronizer-0-shard-0.synchronizer-0-shard
    - synchronizer-0-shard-1.synchronizer-0-shard
    - synchronizer-0-shard-2.synchronizer-0-shard
    - synchronizer-0-shard-3.synchronizer-0-shard
    - synchronizer-0-shard-4.synchronizer-0-shard
    - synchronizer-0-shard-5.synchronizer-0-shard
    - synchronizer-0-shard-6.synchronizer-0-shard
    - synchronizer-0-shard-7.synchronizer-0-shard
  uris: ["spiffe://diloco/synchronizer/synchronizer-0-shard"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: synchronizer-1-shard
spec:
  secretName: synchronizer-1-shard-tls
  duration: 720h
  renewBefore: 240h
  dnsNames:
    - synchronizer-1-shard-0.synchronizer-1-shard
    - synchronizer-1-shard-1.synchronizer-1-shard
    - synchronizer-1-shard-2.synchronizer-1-shard
    - synchronizer-1-shard-3.synchronizer-1-shard
    - synchronizer-1-shard-4.synchronizer-1-shard
    - synchronizer-1-shard-5.synchronizer-1-shard
    - synchronizer-1-shard-6.synchronizer-1-shard
    - synchronizer-1-shard-7.synchronizer-1-shard
  uris: ["spiffe://diloco/synchronizer/synchronizer-1-shard"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
