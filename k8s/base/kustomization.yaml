# One fleet in one namespace of one cluster. Add components/tls or components/plaintext to choose
# the connection security, and an overlay to choose the images.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources:
  - common
  - redis
  - synchronizer
  - learner
  - evaluator
