apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources: [../dc-a-jobset-gpu]
components: [../../components/own-command]
configMapGenerator:
  - name: run
    behavior: merge
    literals: [DILOCO_COMMAND=python train.py]
    options: {disableNameSuffixHash: true}
