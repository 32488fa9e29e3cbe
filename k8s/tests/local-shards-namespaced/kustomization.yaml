apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: team
resources: [../local-shards]
components: [../../components/namespaced, ../../components/ephemeral]
