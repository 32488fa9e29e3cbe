# Two shards for each of the two synchronizers. List `plaintext` or `tls` of this folder after it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [common, "0", "1"]
patches:
  # Appended, because it refers to POD_NAME, which must come first.
  - target: {kind: StatefulSet, name: synchronizer}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value:
          name: DILOCO_SHARD_ADDRESSES
          value: $(POD_NAME)-shard-0.$(POD_NAME)-shard:50051,$(POD_NAME)-shard-1.$(POD_NAME)-shard:50051
  # One budget for synchronizers and shards. A synchronizer is not ready until its shards have
  # caught up, so a drain leaves the other replica alone until then.
  - target: {kind: PodDisruptionBudget, name: synchronizer}
    patch: |-
      - {op: remove, path: /spec/selector/matchLabels/app.kubernetes.io~1component}
      - op: add
        path: /spec/selector/matchExpressions
        value: [{key: app.kubernetes.io/component, operator: In, values: [synchronizer, shard]}]
  - target: {kind: NetworkPolicy, name: learner|evaluator}
    patch: |-
      - op: add
        path: /spec/egress/-
        value:
          to:
            - podSelector:
                matchLabels:
                  app.kubernetes.io/part-of: decoupled-diloco
                  app.kubernetes.io/component: shard
          ports:
            - {protocol: TCP, port: 50051}
