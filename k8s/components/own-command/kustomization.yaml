# Learners run DILOCO_COMMAND of ConfigMap `run` instead of the shipped trainer; see README.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: Job, name: learner}
    patch: |-
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: DILOCO_COMMAND, valueFrom: {configMapKeyRef: {name: run, key: DILOCO_COMMAND}}}
      # The image may have no account for this user, and PyTorch asks for its name.
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: USER, value: diloco}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: HOME, value: /var/lib/diloco/run}}
      # Checkpoints would fill the pod's scratch space, and vanish with the pod.
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: DILOCO_CHECKPOINTS, value: ""}}
      # DataLoader workers pass their batches through /dev/shm.
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: shm, mountPath: /dev/shm}}
      - {op: add, path: /spec/template/spec/volumes/-, value: {name: shm, emptyDir: {medium: Memory, sizeLimit: 1Gi}}}
  - target: {kind: JobSet}
    path: jobset.yaml
