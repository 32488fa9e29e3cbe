# Synchronizer 1 and learner 0 are silently partitioned from all others, then reconnected.
# Chaos Mesh does not know which one leads. If synchronizer 1 does, a new term begins.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: datacenter-partition
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 120s
      children: [wait-10, cut]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: cut
      templateType: Parallel
      deadline: 60s
      children: [from-synchronizer-0, learner-from-synchronizer-0, from-the-others]
    - name: from-synchronizer-0
      templateType: NetworkChaos
      deadline: 60s
      networkChaos:
        action: partition
        mode: all
        direction: both
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: synchronizer
            statefulset.kubernetes.io/pod-name: synchronizer-1
        target:
          mode: all
          selector:
            namespaces: [diloco]
            labelSelectors:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: synchronizer
              statefulset.kubernetes.io/pod-name: synchronizer-0
    - name: learner-from-synchronizer-0
      templateType: NetworkChaos
      deadline: 60s
      networkChaos:
        action: partition
        mode: all
        direction: both
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: learner
            decoupled-diloco/learner-index: "0"
        target:
          mode: all
          selector:
            namespaces: [diloco]
            labelSelectors:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: synchronizer
              statefulset.kubernetes.io/pod-name: synchronizer-0
    - name: from-the-others
      templateType: NetworkChaos
      deadline: 60s
      networkChaos:
        action: partition
        mode: all
        direction: both
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: synchronizer
            statefulset.kubernetes.io/pod-name: synchronizer-1
        target:
          mode: all
          selector:
            namespaces: [diloco]
            labelSelectors:
              app.kubernetes.io/part-of: decoupled-diloco
            expressionSelectors:
              - {key: app.kubernetes.io/component, operator: In, values: [learner, redis, evaluator]}
              - {key: decoupled-diloco/learner-index, operator: NotIn, values: ["0"]}
