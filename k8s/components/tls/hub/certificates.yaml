# Synchronizers are servers, and clients of each other and Redis. `localhost` is for
# port-forwarding.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: synchronizer-0
spec:
  secretName: synchronizer-0-tls
  duration: 720h
  renewBefore: 240h
  dnsNames: [synchronizer-0, localhost]
  ipAddresses: [127.0.0.1]
  uris: ["spiffe://diloco/synchronizer/synchronizer-0"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: synchronizer-1
spec:
  secretName: synchronizer-1-tls
  duration: 720h
  renewBefore: 240h
  dnsNames: [synchronizer-1, localhost]
  ipAddresses: [127.0.0.1]
  uris: ["spiffe://diloco/synchronizer/synchronizer-1"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: redis
spec:
  secretName: redis-tls
  duration: 720h
  renewBefore: 240h
  dnsNames: [redis, localhost]
  ipAddresses: [127.0.0.1]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: evaluator
spec:
  secretName: evaluator-tls
  duration: 720h
  renewBefore: 240h
  uris: ["spiffe://diloco/viewer/evaluator"]
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
---
# For `diloco status`, `quorum`, `drain`, ... No pod has it.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: operator
spec:
  secretName: operator-tls
  duration: 720h
  renewBefore: 240h
  uris: ["spiffe://diloco/operator/operator"]
  usages: [digital signature, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
