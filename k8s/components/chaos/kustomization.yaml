# Lets `diloco chaos run --injector kubernetes` inject faults into a fleet; see README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [access.yaml]
patches:
  # Network policies can only allow traffic, so a pod is partitioned by excluding it from the
  # fleet's policies. The deny-all and DNS policies have no component label and stay unchanged.
  - target: {kind: NetworkPolicy, labelSelector: app.kubernetes.io/component}
    patch: |-
      - op: add
        path: /spec/podSelector/matchExpressions
        value: [{key: chaos.decoupled-diloco.org/cut, operator: DoesNotExist}]
  # PID 1 ignores SIGKILL from inside its container, so make the pause container PID 1.
  - target: {kind: StatefulSet, name: redis}
    patch: |-
      - {op: add, path: /spec/template/spec/shareProcessNamespace, value: true}
