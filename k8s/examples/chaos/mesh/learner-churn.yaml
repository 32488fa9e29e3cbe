# A learner is killed every 20 s. The interval is fixed, because Chaos Mesh cannot randomize it.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: learner-churn
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 600s
      children: [kill-learner]
    - name: kill-learner
      templateType: Schedule
      deadline: 600s
      schedule:
        schedule: "@every 20s"
        concurrencyPolicy: Forbid
        historyLimit: 2
        type: PodChaos
        podChaos:
          action: container-kill
          mode: one
          containerNames: [learner]
          selector:
            namespaces: [diloco]
            labelSelectors:
              app.kubernetes.io/part-of: decoupled-diloco
              app.kubernetes.io/component: learner
