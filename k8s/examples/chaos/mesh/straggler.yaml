# A learner is repeatedly slow for longer than the heartbeat timeout.
# Chaos Mesh cannot freeze a process, so CPU stress takes its cores instead.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: straggler
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 120s
      children: [wait-10, slow-learner, wait-30, slow-learner, wait-30, slow-learner]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: wait-30
      templateType: Suspend
      deadline: 30s
    - name: slow-learner
      templateType: StressChaos
      deadline: 10s
      stressChaos:
        mode: one
        containerNames: [learner]
        stressors:
          cpu: {workers: 16, load: 100}
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: learner
