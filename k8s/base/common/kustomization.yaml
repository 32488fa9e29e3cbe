# Resources that every cluster of a run needs, whether it hosts synchronizers or learners.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources:
  - namespace.yaml
  - priority-classes.yaml
  - network-policies.yaml
labels:
  - pairs:
      app.kubernetes.io/name: decoupled-diloco
      app.kubernetes.io/part-of: decoupled-diloco
# No hash suffix: settings are changed while the fleet is stopped (k8s/README.md), and a
# new name would trigger a rolling restart of the synchronizers.
generatorOptions:
  disableNameSuffixHash: true
configMapGenerator:
  - name: run
    envs: [run.env]
