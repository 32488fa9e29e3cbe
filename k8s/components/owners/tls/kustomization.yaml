# Owners of a fleet with components/tls.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [certificate.yaml]
patches:
  - target: {kind: StatefulSet, name: owner}
    path: owner.yaml
