# overlays/hub with three shards for each synchronizer, in place of the component's two.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [../../overlays/hub]
components: [../../components/shards, ../../components/shards/tls]
images:
  - {name: decoupled-diloco/synchronizer, newTag: 0.9.0}
replicas:
  - {name: synchronizer-0-shard, count: 3}
  - {name: synchronizer-1-shard, count: 3}
patches:
  - patch: |-
      apiVersion: apps/v1
      kind: StatefulSet
      metadata: {name: synchronizer}
      spec:
        template:
          spec:
            containers:
              - name: synchronizer
                env:
                  # Kustomize moves patched variables to the front, and the list needs this one first.
                  - name: POD_NAME
                  - name: DILOCO_SHARD_ADDRESSES
                    value: >-
                      $(POD_NAME)-shard-0.$(POD_NAME)-shard:50051,
                      $(POD_NAME)-shard-1.$(POD_NAME)-shard:50051,
                      $(POD_NAME)-shard-2.$(POD_NAME)-shard:50051
