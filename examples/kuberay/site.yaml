# One island as a RayJob of KubeRay 1.6: examples/ray_train.py on two nodes of eight GPUs.
#
# The image needs that script, this package with the extra `ray`, `ray[default]`, and wget for
# KubeRay's probes. `diloco certs secrets --learners a` prints the Secret. The claim `shared` must be
# ReadWriteMany, and holds the text and the checkpoints. KubeRay repeats a failed job up to its
# backoffLimit, even after an error that no restart can cure.
apiVersion: ray.io/v1
kind: RayJob
metadata: {name: a-0}
spec:
  entrypoint: python /app/ray_train.py /shared/text --workers 16 --gpu --storage /shared/results
  runtimeEnvYAML: |
    env_vars:
      DILOCO_ADDRESS: hub.example.org:50051
      DILOCO_LEARNER_ID: a-0
      DILOCO_TLS_CERT: /tls/a-0.crt
      DILOCO_TLS_KEY: /tls/a-0.key
      DILOCO_TLS_CA: /tls/ca.crt
      DILOCO_STEP_TIMEOUT_S: "3600"
      DILOCO_STOP_TIMEOUT_S: "90"
      RAY_JOB_STOP_WAIT_TIME_S: "100" # `ray job stop` would kill the driver after 3 s.
  # The script's FailureConfig replaces workers. This replaces the cluster, as after a lost head.
  backoffLimit: 10
  shutdownAfterJobFinishes: true
  rayClusterSpec:
    rayVersion: "2.61.0"
    authOptions: {mode: token} # This release of Ray does not start without a token.
    headGroupSpec:
      rayStartParams: {num-cpus: "0"}
      template:
        spec:
          securityContext: {fsGroup: 10001}
          terminationGracePeriodSeconds: 120
          containers:
            - name: head
              image: registry.example.com/train:1
              env:
                # The workers need the head for as long as they save.
                - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "100"}
              resources: {limits: {cpu: "4", memory: 16Gi}}
              volumeMounts:
                - {name: shared, mountPath: /shared}
          volumes:
            - {name: shared, persistentVolumeClaim: {claimName: shared}}
    workerGroupSpecs:
      - groupName: gpu
        replicas: 2
        minReplicas: 2
        maxReplicas: 2
        rayStartParams: {}
        template:
          spec:
            securityContext: {fsGroup: 10001}
            terminationGracePeriodSeconds: 120
            containers:
              - name: worker
                image: registry.example.com/train:1
                env:
                  # After SIGTERM, the node stays this long while the island saves.
                  - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "100"}
                resources: {limits: {cpu: "32", memory: 256Gi, nvidia.com/gpu: "8"}}
                volumeMounts:
                  - {name: shared, mountPath: /shared}
                  - {name: tls, mountPath: /tls, readOnly: true}
            volumes:
              - {name: shared, persistentVolumeClaim: {claimName: shared}}
              - {name: tls, secret: {secretName: a-learners-tls}}
