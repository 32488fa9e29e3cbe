# Learners are killed one at a time. The others keep training and merging, and each one rejoins.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: learner-kill
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 120s
      children: [wait-10, kill-learner, wait-34, kill-learner, wait-34, kill-learner]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: wait-34
      templateType: Suspend
      deadline: 34s
    - name: kill-learner
      templateType: PodChaos
      deadline: 1s
      podChaos:
        action: container-kill
        mode: one
        containerNames: [learner]
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: learner
