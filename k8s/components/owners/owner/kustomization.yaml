apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [owner.yaml, access.yaml]
labels:
  - pairs:
      app.kubernetes.io/name: decoupled-diloco
      app.kubernetes.io/part-of: decoupled-diloco
    includeTemplates: true
  - pairs:
      app.kubernetes.io/component: owner
