# The shards of one synchronizer. ../0 and ../1 name them after it, and replace OTHER with the name
# of the other synchronizer.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [shard.yaml]
labels:
  - pairs:
      app.kubernetes.io/name: decoupled-diloco
      app.kubernetes.io/part-of: decoupled-diloco
      app.kubernetes.io/component: shard
    includeTemplates: true
