# Kept for overlays that patch it.
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: owner
spec:
  secretName: owner-tls
  duration: 720h
  renewBefore: 240h
  dnsNames: [owner-0.owner, owner-1.owner]
  uris: ["spiffe://diloco/synchronizer/owner"]
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Always}
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco}
