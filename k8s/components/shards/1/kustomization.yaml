# The shards of synchronizer-1.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../replica]
namePrefix: synchronizer-1-
labels:
  - pairs:
      decoupled-diloco/shard-of: synchronizer-1
    includeSelectors: true
patches:
  - target: {kind: StatefulSet}
    patch: |-
      - op: replace
        path: /spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/0/podAffinityTerm/labelSelector/matchExpressions/0/values/0
        value: synchronizer-0
      - op: replace
        path: /spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/1/podAffinityTerm/labelSelector/matchExpressions/0/values/0
        value: synchronizer-0
