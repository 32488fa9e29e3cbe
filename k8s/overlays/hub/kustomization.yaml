# Synchronizers, Redis and the evaluator; the learners are in other clusters (overlays/dc-a, dc-b) and dial in.
# Needs cert-manager, a load balancer (or components/gateway instead of it), and, made once by hand:
#
#   kubectl create namespace diloco
#   kubectl -n diloco create secret generic synchronizer \
#     --from-literal=key="$(openssl rand -hex 32)" --from-literal=redis-password="$(openssl rand -hex 32)"
#   kubectl apply -k k8s/overlays/hub
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources:
  - ../../base/common
  - ../../base/redis
  - ../../base/synchronizer
  - ../../base/evaluator
  - learner-certificates.yaml
  - from-outside.yaml
components: [../../components/tls/hub]
images:
  - {name: decoupled-diloco/synchronizer, newTag: 0.9.0}
  - {name: decoupled-diloco/learner, newTag: 0.9.0}
generatorOptions:
  disableNameSuffixHash: true
configMapGenerator:
  # The same in overlays/dc-a and dc-b.
  - name: run
    behavior: merge
    literals:
      - DILOCO_NUM_LEARNERS=4
      # A learner holds about two data leases. At 8192 samples each, that is thousands of steps
      # without the hub.
      - DILOCO_DATA_LEASE_LENGTH=8192
patches:
  # Layer 4: TLS ends at the synchronizer. One that cuts idle connections must wait for more than 30 s; what
  # else a provider needs (internal, static address) is an annotation here.
  - target: {kind: Service, name: "synchronizer-[01]"}
    patch: |-
      - {op: add, path: /spec/type, value: LoadBalancer}
      - {op: add, path: /spec/externalTrafficPolicy, value: Local}
