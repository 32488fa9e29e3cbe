# For the synchronizers' cluster only. Elsewhere these alerts would report a missing leader.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [scrape.yaml, alerts.yaml]
configMapGenerator:
  - name: decoupled-diloco-dashboard
    files: [decoupled-diloco.json]
    options:
      disableNameSuffixHash: true
      labels:
        grafana_dashboard: "1"
        app.kubernetes.io/name: decoupled-diloco
        app.kubernetes.io/part-of: decoupled-diloco
