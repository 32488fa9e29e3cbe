# For clusters that host learners.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [scrape.yaml, alerts.yaml]
