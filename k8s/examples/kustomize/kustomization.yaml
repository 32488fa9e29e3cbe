# Patches the chart's output, which `helm template` writes into chart.yaml; see k8s/README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [chart.yaml]
# Add ../jobset or ../ephemeral.
components: []
labels:
  - pairs: {team: pretraining}
patches:
  # No value of the chart admits another DNS server.
  - target: {kind: NetworkPolicy, name: allow-dns}
    patch: |-
      - {op: add, path: /spec/egress/0/to/-, value: {ipBlock: {cidr: 192.0.2.53/32}}}
