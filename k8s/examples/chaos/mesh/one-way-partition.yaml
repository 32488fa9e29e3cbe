# A synchronizer can send, but receives nothing from the fleet.
# Chaos Mesh does not know which synchronizer leads, so each takes its turn.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: one-way-partition
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 130s
      children: [wait-10, cut-0, wait-30, cut-1]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: wait-30
      templateType: Suspend
      deadline: 30s
    - name: cut-0
      templateType: NetworkChaos
      deadline: 40s
      networkChaos:
        action: partition
        mode: all
        direction: from
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            statefulset.kubernetes.io/pod-name: synchronizer-0
        target:
          mode: all
          selector:
            namespaces: [diloco]
            labelSelectors:
              app.kubernetes.io/part-of: decoupled-diloco
            expressionSelectors:
              - {key: statefulset.kubernetes.io/pod-name, operator: NotIn, values: [synchronizer-0]}
    - name: cut-1
      templateType: NetworkChaos
      deadline: 40s
      networkChaos:
        action: partition
        mode: all
        direction: from
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            statefulset.kubernetes.io/pod-name: synchronizer-1
        target:
          mode: all
          selector:
            namespaces: [diloco]
            labelSelectors:
              app.kubernetes.io/part-of: decoupled-diloco
            expressionSelectors:
              - {key: statefulset.kubernetes.io/pod-name, operator: NotIn, values: [synchronizer-1]}
