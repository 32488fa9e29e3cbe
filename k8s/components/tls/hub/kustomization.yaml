# TLS for the hub: an authority and certificates from cert-manager, and TLS for Redis.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [authority.yaml, certificates.yaml]
# Peers that synchronizers reject, one ROLE/NAME per line. No hash suffix, so a change restarts no
# pod.
configMapGenerator:
  - name: denied
    literals: ["names="]
    options: {disableNameSuffixHash: true}
patches:
  - path: synchronizer.yaml
  - path: redis.yaml
  - path: evaluator.yaml
    target: {kind: Job, name: evaluator}
