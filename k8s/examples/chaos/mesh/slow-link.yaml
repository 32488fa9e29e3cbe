# A learner gets 10 Mbit/s for what it sends: its fragments crawl, its heartbeats do not.
apiVersion: chaos-mesh.org/v1alpha1
kind: Workflow
metadata:
  name: slow-link
  namespace: diloco
spec:
  entry: scenario
  templates:
    - name: scenario
      templateType: Serial
      deadline: 120s
      children: [wait-10, slow-learner]
    - name: wait-10
      templateType: Suspend
      deadline: 10s
    - name: slow-learner
      templateType: NetworkChaos
      deadline: 90s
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
