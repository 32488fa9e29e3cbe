# overlays/local with your own image and script. Copy it, and replace both.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [../local]
components: [../../components/own-command, ../../components/egress]
images:
  - {name: decoupled-diloco/learner, newName: registry.example.com/train, newTag: "1"}
generatorOptions:
  disableNameSuffixHash: true
configMapGenerator:
  - name: run
    behavior: replace
    literals:
      - DILOCO_COMMAND=python /app/train.py
      - DILOCO_RUN_ID=run
      - DILOCO_NUM_LEARNERS=3
      - DILOCO_DATA_MODE=shards
      - DILOCO_TOTAL_GLOBAL_STEPS=800
