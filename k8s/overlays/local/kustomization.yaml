# Everything in one cluster that is yours alone, such as kind, minikube or k3s; one node will do.
#
#   kubectl apply -k k8s/overlays/local
#
# Images are decoupled-diloco/synchronizer:dev and learner:dev, put onto the nodes by hand (`make images`, then
# `kind load docker-image ...`, `minikube image load ...`, `k3s ctr images import ...`).
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [../../base]
components: [../../components/plaintext]
images:
  - {name: decoupled-diloco/synchronizer, newTag: dev}
  - {name: decoupled-diloco/learner, newTag: dev}
generatorOptions:
  disableNameSuffixHash: true
configMapGenerator:
  - name: run
    behavior: merge
    literals:
      - DILOCO_NUM_LEARNERS=3
      - DILOCO_BATCH_SIZE=2
      - DILOCO_SEQUENCE_LENGTH=64
  # Six processes share few cores.
  - name: learner
    behavior: merge
    literals: [PACE=0.5]
# This value is public. Use it only in this overlay, which has no other secrets either.
secretGenerator:
  - name: synchronizer
    literals:
      - key=local-clusters-only-everybody-knows-this
      - redis-password=local-clusters-only
patches:
  - path: small.yaml
  # Volumes may be tied to a node, and a cluster may get its second node later: two synchronizers on one node
  # are better than one that cannot start.
  - target: {kind: StatefulSet, name: synchronizer}
    patch: |-
      - {op: replace, path: /spec/template/spec/topologySpreadConstraints/0/whenUnsatisfiable, value: ScheduleAnyway}
      - {op: replace, path: /spec/volumeClaimTemplates/0/spec/resources/requests/storage, value: 1Gi}
  - target: {kind: PersistentVolumeClaim, name: evaluator}
    patch: |-
      - {op: replace, path: /spec/resources/requests/storage, value: 1Gi}
  - target: {kind: Job, name: learner}
    patch: |-
      - {op: replace, path: /spec/completions, value: 3}
      - {op: replace, path: /spec/parallelism, value: 3}
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: &small {requests: {cpu: 100m, memory: 768Mi, ephemeral-storage: 64Mi}, limits: {cpu: "2", memory: 768Mi, ephemeral-storage: 3Gi}}}
      - {op: replace, path: /spec/template/spec/initContainers/0/resources, value: *small}
  - target: {kind: Job, name: evaluator}
    patch: |-
      - {op: replace, path: /spec/template/spec/containers/0/resources, value: &small {requests: {cpu: 50m, memory: 768Mi, ephemeral-storage: 64Mi}, limits: {cpu: "1", memory: 768Mi, ephemeral-storage: 2Gi}}}
      - {op: replace, path: /spec/template/spec/initContainers/0/resources, value: *small}
