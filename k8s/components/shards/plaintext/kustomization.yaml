# Shards of a fleet with components/plaintext.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, labelSelector: app.kubernetes.io/component=shard}
    patch: |-
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: DILOCO_INSECURE, value: "true"}}
