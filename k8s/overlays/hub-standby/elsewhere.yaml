# Of synchronizer-2, in datacenter b: put the DNS name of its load balancer here.
apiVersion: v1
kind: Service
metadata:
  name: synchronizer-2
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  type: ExternalName
  externalName: synchronizer-2.dc-b.example.com
---
# Its certificate: scripts/k8s-copy-standby.sh brings it there.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: synchronizer-2
spec:
  secretName: synchronizer-2-tls
  duration: 720h
  renewBefore: 240h
  dnsNames: [synchronizer-2, localhost]
  ipAddresses: [127.0.0.1]
  uris: ["spiffe://diloco/synchronizer/synchronizer-2"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
---
# Exposes Redis to synchronizer-2. It requires TLS, a certificate of this run and the password.
# Preferably admit only that datacenter (loadBalancerSourceRanges, or a private link).
apiVersion: v1
kind: Service
metadata:
  name: redis-outside
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector:
    app.kubernetes.io/part-of: decoupled-diloco
    app.kubernetes.io/component: redis
  ports:
    - {name: redis, port: 6379, targetPort: redis}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: redis-from-outside
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: redis
  policyTypes: [Ingress]
  ingress:
    - from:
        - ipBlock: {cidr: 0.0.0.0/0}
      ports:
        - {protocol: TCP, port: 6379}
---
# The hub's synchronizers query synchronizer-2's state, and follow it if it leads.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: synchronizer-to-elsewhere
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: synchronizer
  policyTypes: [Egress]
  egress:
    - to:
        - ipBlock: {cidr: 0.0.0.0/0}
      ports:
        - {protocol: TCP, port: 50051}
