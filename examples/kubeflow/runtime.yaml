# A runtime of Kubeflow Trainer for islands. Apply it once in the namespace of the TrainJobs.
#
# The stock torch-distributed has no failure policy, and a TrainJob cannot add one. This one reads the
# exit codes of `diloco-learner train`, as the Helm chart does.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: diloco-island
  labels: {trainer.kubeflow.org/framework: torch}
spec:
  mlPolicy: {numNodes: 1, torch: {}}
  template:
    spec:
      network: {publishNotReadyAddresses: true}
      # The Job replaces its own pods, so it fails only when a restart cannot help.
      failurePolicy: {maxRestarts: 0}
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              backoffLimit: 50
              podReplacementPolicy: Failed # A new pod waits until the old one has saved.
              podFailurePolicy:
                rules:
                  - action: Ignore
                    onPodConditions:
                      - {type: DisruptionTarget, status: "True"}
                  - action: FailJob # A wrong setting, another model, or a drain.
                    onExitCodes: {operator: In, values: [64, 65, 80]}
                  - action: Ignore # Another node or the hub is gone, or the island was stopped.
                    onExitCodes: {operator: In, values: [75, 143]}
              template:
                spec:
                  restartPolicy: Never
                  enableServiceLinks: false # A Service named diloco would set DILOCO_* variables.
                  securityContext: {fsGroup: 10001}
                  terminationGracePeriodSeconds: 120
                  containers:
                    - name: node
                      image: decoupled-diloco/learner:dev
                      command: [diloco-learner, train, --run-dir=/tmp, --drained-exit-code=0]
                      env:
                        - {name: DILOCO_STEP_TIMEOUT_S, value: "3600"}
                        - {name: DILOCO_STOP_TIMEOUT_S, value: "90"}
                      volumeMounts:
                        - {name: shm, mountPath: /dev/shm} # For NCCL and DataLoader workers.
                  volumes:
                    - {name: shm, emptyDir: {medium: Memory}}
