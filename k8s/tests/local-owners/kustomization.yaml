apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [../../overlays/local]
components: [../../components/owners, ../../components/owners/plaintext]
images:
  - {name: decoupled-diloco/synchronizer, newTag: dev}
