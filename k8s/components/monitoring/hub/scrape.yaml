# Jobs are called as in compose/observability, since alerts and dashboard ask for them by name.
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: synchronizer
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  jobLabel: app.kubernetes.io/component
  selector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      decoupled-diloco/scrape: "true"
  endpoints:
    - {port: http, path: /metrics, interval: 15s, scrapeTimeout: 10s}
---
# Only from Prometheus's namespace.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: scraping-synchronizer
  labels:
    app.kubernetes.io/name: decoupled-diloco
    app.kubernetes.io/part-of: decoupled-diloco
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: synchronizer
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring
      ports:
        - {protocol: TCP, port: 8080}
