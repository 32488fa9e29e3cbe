# Redis is killed, then down for longer than the leader lease. Nothing changes while the standby is
# up.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: redis-kill
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 90s
      children: [wait-10, kill-redis, wait-29, redis-away]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: wait-29
      templateType: Suspend
      deadline: 29s
    - name: kill-redis
      templateType: PodChaos
      deadline: 1s
      podChaos:
        action: container-kill
        mode: one
        containerNames: [redis]
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: redis
    - name: redis-away
      templateType: PodChaos
      deadline: 15s
      podChaos:
        action: pod-failure
        mode: one
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: redis
