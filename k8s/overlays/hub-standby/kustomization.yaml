# The hub, with a third synchronizer that follows it from datacenter b (overlays/dc-b-standby), for the case that
# the hub is lost. In place of overlays/hub.
#
#   kubectl apply -k k8s/overlays/hub-standby
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: diloco
resources:
  - ../hub
  - elsewhere.yaml
patches:
  # Each synchronizer's peers are the other one in the hub and synchronizer-2.
  - target: {kind: StatefulSet, name: synchronizer}
    patch: |-
      - op: replace
        path: /spec/template/spec/containers/0/args/0
        value: |
          case "$POD_NAME" in
            *-0) peer="${POD_NAME%-0}-1" ;;
            *) peer="${POD_NAME%-*}-0" ;;
          esac
          exec diloco-synchronizer serve \
            --config=/var/lib/diloco/run/synchronizer.toml \
            --trainer-json-file=/var/lib/diloco/run/trainer.json \
            --advertise="$POD_NAME:50051" --peers="$peer:50051,synchronizer-2:50051"
