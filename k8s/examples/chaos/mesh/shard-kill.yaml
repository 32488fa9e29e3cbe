# A shard is killed: merging resumes within the bound, with every published round. It needs
# components/shards. Chaos Mesh does not know which synchronizer leads, so it may hit the standby's.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: shard-kill
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 150s
      children: [wait-10, kill-shard, wait-49, kill-shard, wait-49, kill-shard]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: wait-49
      templateType: Suspend
      deadline: 49s
    - name: kill-shard
      templateType: PodChaos
      deadline: 1s
      podChaos:
        action: container-kill
        mode: one
        containerNames: [shard]
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: shard
