apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [../../overlays/dc-a]
components: [../../components/jobset, ../../components/gpu]
images:
  - {name: decoupled-diloco/learner, newTag: 0.9.0-cu130}
