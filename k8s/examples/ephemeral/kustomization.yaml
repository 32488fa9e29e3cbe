# For a cluster without a storage class: state lasts only as long as its pod, in Redis too. A
# synchronizer that lost its store refills it from the other one. If both are lost at once, so is
# the run. Give the chart checkpoints.location, or checkpoints.enabled=false.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: "synchronizer(-.-shard)?"}
    patch: |-
      - {op: remove, path: /spec/volumeClaimTemplates}
      - {op: remove, path: /spec/persistentVolumeClaimRetentionPolicy}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: state, emptyDir: {sizeLimit: 2Gi}}}
  - target: {kind: StatefulSet, name: redis}
    patch: |-
      - {op: remove, path: /spec/volumeClaimTemplates}
      - {op: remove, path: /spec/persistentVolumeClaimRetentionPolicy}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: data, emptyDir: {sizeLimit: 64Mi}}}
  - target: {kind: Job, labelSelector: app.kubernetes.io/component=evaluator}
    patch: |-
      - {op: replace, path: /spec/template/spec/volumes/0, value: {name: run, emptyDir: {sizeLimit: 1Gi}}}
  - target: {kind: PersistentVolumeClaim, name: evaluator}
    patch: |-
      $patch: delete
      apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: evaluator}
