# TLS for learners: each reads its certificate from Secret learner-tls-INDEX, from any issuer.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: learner.yaml
    target: {kind: Job, name: learner}
