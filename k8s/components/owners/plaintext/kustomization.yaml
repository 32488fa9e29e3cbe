# Owners of a fleet with components/plaintext.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: owner}
    path: owner.yaml
