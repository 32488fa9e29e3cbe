# Deprecated: idle pods in place of the owners of release 0.1.0; see README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [owner]
