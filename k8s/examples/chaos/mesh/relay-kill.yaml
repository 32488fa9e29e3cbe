# A relay is killed, and later slowed down: no round is lost and no learner stops. It needs the
# chart's relay.enabled. Chaos Mesh cannot freeze a process, so it takes the CPU away instead.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: relay-kill
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 150s
      children: [wait-10, kill-relay, wait-49, slow-relay, wait-30, kill-relay]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: wait-30
      templateType: Suspend
      deadline: 30s
    - name: wait-49
      templateType: Suspend
      deadline: 49s
    - name: kill-relay
      templateType: PodChaos
      deadline: 1s
      podChaos:
        action: container-kill
        mode: one
        containerNames: [relay]
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: relay
    - name: slow-relay
      templateType: StressChaos
      deadline: 20s
      stressChaos:
        mode: one
        containerNames: [relay]
        stressors:
          cpu: {workers: 16, load: 100}
        selector:
          namespaces: [diloco]
          labelSelectors:
            app.kubernetes.io/part-of: decoupled-diloco
            app.kubernetes.io/component: relay
