# Learners die repeatedly, while a synchronizer is killed, Redis is lost and links are slow or cut.
# Chaos Mesh does not know which synchronizer leads, so it may hit the standby.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: everything
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Parallel
      deadline: 300s
      children: [kill-learner, one-by-one]
    - name: kill-learner
      templateType: Schedule
      deadline: 300s
      schedule:
        schedule: "@every 40s"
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
    - name: one-by-one
      templateType: Serial
      deadline: 300s
      children: [wait-20, kill-synchronizer, wait-59, redis-away, wait-10, slow-and-cut, wait-30, kill-synchronizer, wait-49, slow-learner]
    - name: wait-20
      templateType: Suspend
      deadline: 20s
    - name: wait-59
      templateType: Suspend
      deadline: 59s
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: wait-30
      templateType: Suspend
      deadline: 30s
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
    - name: redis-away
      templateType: PodChaos
      deadline: 10s
      podChaos:
        action: pod-failure
        mode: one
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: redis
    - name: slow-and-cut
      templateType: Parallel
      deadline: 70s
      children: [link-10-mbit, late-cut]
    - name: link-10-mbit
      templateType: NetworkChaos
      deadline: 60s
      networkChaos:
        action: bandwidth
        mode: one
        direction: to
        # Bytes per second: 10 Mbit/s.
        bandwidth: {rate: 1250kbps, limit: 1048576, buffer: 32768}
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: learner
    - name: late-cut
      templateType: Serial
      deadline: 70s
      children: [wait-50, cut-learner]
    - name: wait-50
      templateType: Suspend
      deadline: 50s
    - name: cut-learner
      templateType: NetworkChaos
      deadline: 20s
      networkChaos:
        action: partition
        mode: one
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
