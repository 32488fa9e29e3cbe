# The shards of synchronizer-0.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../replica]
namePrefix: synchronizer-0-
labels:
  - pairs:
      decoupled-diloco/shard-of: synchronizer-0
    includeSelectors: true
patches:
  - target: {kind: StatefulSet}
    patch: |-
      - op: replace
        path: /spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/0/podAffinityTerm/labelSelector/matchExpressions/0/values/0
        value: synchronizer-1
      - op: replace
        path: /spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/1/podAffinityTerm/labelSelector/matchExpressions/0/values/0
        value: synchronizer-1
