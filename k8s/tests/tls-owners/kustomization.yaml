apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [../tls]
components: [../../components/owners, ../../components/owners/tls]
images:
  - {name: decoupled-diloco/synchronizer, newTag: dev}
