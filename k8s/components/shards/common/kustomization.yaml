# Resources that the shards of both synchronizers share.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [access.yaml]
labels:
  - pairs:
      app.kubernetes.io/name: decoupled-diloco
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: shard
