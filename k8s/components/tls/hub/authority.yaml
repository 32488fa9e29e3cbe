# The run's own certificate authority. Its key, in Secret `diloco-ca`, can impersonate any process.
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: diloco-self-signed
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: diloco-ca
spec:
  secretName: diloco-ca
  commonName: Decoupled DiLoCo
  isCA: true
  duration: 87600h
  renewBefore: 8760h
  privateKey: {algorithm: ECDSA, encoding: PKCS8, size: 256, rotationPolicy: Never}
  usages: [cert sign, crl sign]
  issuerRef: {group: cert-manager.io, kind: Issuer, name: diloco-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: diloco
spec:
  ca: {secretName: diloco-ca}
