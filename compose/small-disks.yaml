# Puts the stores on small RAM disks, so that `disk-full` of `diloco chaos run` can fill them:
#   docker compose -f compose.yaml -f small-disks.yaml up
# For experiments only. A synchronizer that stops loses its store and refills it from the other one.
# If both stop at once, the run is lost. Switch a running fleet one synchronizer at a time; see
# compose/README.md.
x-small-disk: &small-disk
  environment:
    DILOCO_STORE: /var/lib/diloco/small-store
  # Mounted beside the volume, which stays unchanged. The image's user owns it, because runc before
  # 1.2 ignores a mode that would let others write.
  tmpfs: ["/var/lib/diloco/small-store:size=${STORE_SIZE:-256m},uid=10001,gid=10001,mode=0750"]

services:
  synchronizer: *small-disk
  standby: *small-disk
