# Allows HTTPS to public addresses; see README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [egress.yaml]
