# No learner reaches a synchronizer for many sync intervals.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: long-outage
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 180s
      children: [wait-60, outage]
    - name: wait-60
      templateType: Suspend
      deadline: 60s
    - name: outage
      templateType: NetworkChaos
      deadline: 80s
      networkChaos:
        action: partition
        mode: all
        direction: both
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: learner
        target:
          mode: all
          selector:
            namespaces: [diloco]
            labelSelectors:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: synchronizer
