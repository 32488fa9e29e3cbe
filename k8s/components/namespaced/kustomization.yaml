# For users with rights in one namespace only: omits the Namespace and the PriorityClasses. The
# deny-all policy does not affect other pods in the namespace.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: Namespace}
    patch: |-
      $patch: delete
      apiVersion: v1
      kind: Namespace
      metadata: {name: diloco}
  - target: {kind: PriorityClass}
    patch: |-
      $patch: delete
      apiVersion: scheduling.k8s.io/v1
      kind: PriorityClass
      metadata: {name: any}
  - target: {kind: StatefulSet, labelSelector: app.kubernetes.io/part-of=decoupled-diloco}
    patch: &unranked |-
      - {op: remove, path: /spec/template/spec/priorityClassName}
  - target: {kind: Job, labelSelector: app.kubernetes.io/part-of=decoupled-diloco}
    patch: *unranked
  - target: {kind: NetworkPolicy, name: deny-all|allow-dns}
    patch: |-
      - {op: add, path: /spec/podSelector/matchLabels, value: {app.kubernetes.io/part-of: decoupled-diloco}}
