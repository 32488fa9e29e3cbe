# A synchronizer is killed: its standby leads within the bound, with every published round.
# Chaos Mesh does not know which synchronizer leads, so it may hit the standby.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: leader-kill
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 150s
      children: [wait-10, kill-synchronizer, wait-49, kill-synchronizer, wait-49, kill-synchronizer]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: wait-49
      templateType: Suspend
      deadline: 49s
    - name: kill-synchronizer
      templateType: PodChaos
      deadline: 1s
      podChaos:
        action: container-kill
        mode: one
        containerNames: [synchronizer]
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: synchronizer
