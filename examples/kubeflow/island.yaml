# One island as a TrainJob of runtime.yaml, for Kubeflow Trainer 2.2 or later.
#
# `diloco certs secrets --learners a` prints the Secret. The claim `checkpoints` must be ReadWriteMany.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata: {name: a-0}
spec:
  runtimeRef: {name: diloco-island, kind: TrainingRuntime}
  trainer:
    image: registry.example.com/train:1
    numNodes: 2
    resourcesPerNode: {limits: {nvidia.com/gpu: "8"}}
    env:
      - {name: DILOCO_COMMAND, value: torchrun /app/train.py}
      - {name: DILOCO_ADDRESS, value: "hub.example.org:50051"}
      - {name: DILOCO_LEARNER_ID, value: a-0}
      - {name: DILOCO_TLS_CERT, value: /tls/a-0.crt}
      - {name: DILOCO_TLS_KEY, value: /tls/a-0.key}
      - {name: DILOCO_TLS_CA, value: /tls/ca.crt}
      - {name: DILOCO_CHECKPOINTS, value: /checkpoints}
  runtimePatches:
    - manager: example.org/diloco
      trainingRuntimeSpec:
        template:
          spec:
            replicatedJobs:
              - name: node
                template:
                  spec:
                    template:
                      spec:
                        containers:
                          - name: node
                            volumeMounts:
                              - {name: tls, mountPath: /tls, readOnly: true}
                              - {name: checkpoints, mountPath: /checkpoints}
                        volumes:
                          - {name: tls, secret: {secretName: a-learners-tls}}
                          - {name: checkpoints, persistentVolumeClaim: {claimName: checkpoints}}
