# Pods of Jobs have no Service.
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: learner
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  jobLabel: app.kubernetes.io/component
  selector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: learner
  podMetricsEndpoints:
    - {port: metrics, path: /metrics, interval: 15s, scrapeTimeout: 10s}
---
# Only from Prometheus's namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: scraping-learner
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: learner
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {protocol: TCP, port: 8080}
