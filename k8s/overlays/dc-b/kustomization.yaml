# Learners of datacenter b, in their own cluster. They only make outbound connections, to the hub.
#
#   scripts/k8s-copy-certificates.sh HUB-CONTEXT THIS-CONTEXT dc-b    # repeat before they expire
#   kubectl apply -k k8s/overlays/dc-b
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources:
  - ../../base/common
  - ../../base/learner
  - hub.yaml
components: [../../components/tls/learners]
images:
  - {name: decoupled-diloco/learner, newTag: 0.9.0}
generatorOptions:
  disableNameSuffixHash: true
configMapGenerator:
  - name: run
    behavior: merge
    literals:
      - DILOCO_NUM_LEARNERS=4
      # A learner holds about two data leases. At 8192 samples each, that is thousands of steps
      # without the hub.
      - DILOCO_DATA_LEASE_LENGTH=8192
  - name: learner
    behavior: merge
    literals: [DATACENTER=dc-b]
labels:
  - pairs:
      decoupled-diloco/datacenter: dc-b
    includeTemplates: true
