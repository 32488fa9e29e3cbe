# Shards of a fleet with components/tls.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [certificates.yaml]
patches:
  - target: {kind: StatefulSet, labelSelector: app.kubernetes.io/component=shard}
    path: shard.yaml
  - target: {kind: StatefulSet, name: synchronizer-0-shard}
    patch: |-
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: tls, secret: {secretName: synchronizer-0-shard-tls, defaultMode: 288}} # 0440
  - target: {kind: StatefulSet, name: synchronizer-1-shard}
    patch: |-
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: tls, secret: {secretName: synchronizer-1-shard-tls, defaultMode: 288}} # 0440
