# Learners of datacenter b, and a third synchronizer that follows the hub, for the case that the hub is lost:
# `diloco promote --lost-hub` makes it lead. In place of overlays/dc-b; the hub is overlays/hub-standby.
#
#   scripts/k8s-copy-certificates.sh HUB-CONTEXT THIS-CONTEXT dc-b    # and again before they run out
#   scripts/k8s-copy-standby.sh HUB-CONTEXT THIS-CONTEXT              # likewise
#   kubectl apply -k k8s/overlays/dc-b-standby
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources:
  - ../dc-b
  - standby
  - hub.yaml
images:
  - {name: decoupled-diloco/synchronizer, newTag: 0.9.0}
generatorOptions:
  disableNameSuffixHash: true
configMapGenerator:
  - name: learner
    behavior: merge
    literals: ["SYNCHRONIZERS=synchronizer-0:50051,synchronizer-1:50051,synchronizer-2:50051"]
