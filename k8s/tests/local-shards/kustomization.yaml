# overlays/local with two small shards for each synchronizer, prepared for `diloco chaos run`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [../../overlays/local]
components: [../../components/shards, ../../components/shards/plaintext, ../../components/chaos]
images:
  - {name: decoupled-diloco/synchronizer, newTag: dev}
patches:
  - target: {kind: StatefulSet, labelSelector: app.kubernetes.io/component=shard}
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/resources
        value:
          requests: {cpu: 50m, memory: 512Mi, ephemeral-storage: 64Mi}
          limits: {cpu: "2", memory: 512Mi, ephemeral-storage: 4Gi}
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 1Gi}
