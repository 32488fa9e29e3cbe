# Sets --insecure for every process: gradients and settings cross the network unencrypted and
# unauthenticated. Use this only in a private cluster.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: synchronizer}
    path: synchronizer.yaml
  - target: {kind: Job, name: learner}
    path: learner.yaml
  - target: {kind: Job, name: evaluator}
    path: evaluator.yaml
