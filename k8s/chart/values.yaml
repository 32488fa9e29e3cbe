# docs/helm.md explains these values with examples.

# An image that has this package and your script, as NAME:TAG. Required.
image: ""
# The learners' command, as a list of words or one line. Without it they run the shipped trainer.
command: []
# huggingface, trl, lightning or torchtitan: the command's trainer joins without a change to the script.
integration: ""
# The number of learners, with role `all`.
learners: 2

# `all` runs the whole fleet. `hub` runs everything but learners, and `datacenter` only learners and their relay.
role: all
# The prefix of this release's learner ids, which are DATACENTER-INDEX.
datacenter: local
# With roles `hub` and `datacenter`: the number of learners of every datacenter, by name.
datacenters: {}

# `learners` stops the learners and the evaluator, and `all` the servers too. The run is kept.
stop: ""
# For a trial of an upgrade: the output of `helm get values --all`. Only the first learner then gets the
# new image, command and learner's values. `diloco up` uses this.
previous: {}

# Section [run] of docs/configuration.md. num_learners defaults to all learners. The length is
# total_tokens, such as 20B, total_global_steps (0 trains until you stop the run) or epochs. By default
# a command makes one pass over its data, and the shipped trainer takes 800 global steps. An upgrade
# keeps the run's length and data_mode unless you name them.
run: {}
# For the shipped trainer: section [trainer], and data, text_field and max_bad_fraction.
trainer: {}

learner:
  # NVIDIA GPUs per pod.
  gpus: 0
  # Pods per learner, and torchrun's processes per pod (0: one per GPU). More than one makes an island.
  pods: 1
  processes: 0
  # An island trains on with so many of its pods, and grows again when the others return. 0 means all.
  # It needs leased data, and Kubernetes 1.31.
  minPods: 0
  # A node label, such as topology.kubernetes.io/zone. The pods of one learner then run only on nodes
  # that have the same value for it.
  topologyKey: ""
  # Puts learners on their nodes' network, one pod per node, as RoCE without a second interface needs.
  # Network policies do not apply to such pods, and Pod Security admits them only as `privileged`.
  hostNetwork: false
  # A pod is ready if it has finished a step within this many seconds.
  maxStepSeconds: 60
  # A learner that makes no progress for this many seconds exits and is replaced. 0 turns that off.
  stepTimeoutSeconds: 3600
  # Seconds for the last step, checkpoint and your own save. The pod's grace period is 10 s longer.
  stopTimeoutSeconds: 50
  # Makes the container fail if your command ends by itself before 90 % of the global steps.
  failIfEndedEarly: false
  # What a learner does by itself: all, declared or none, then any +NAME or -NAME. Empty means all.
  automatic: ""
  # The name of a Kueue LocalQueue.
  queue: ""
  # Temporary disk space in GiB at DILOCO_RUN_DIR, which is also the command's HOME.
  scratchGi: 2
  # Disk space in GiB in /tmp for the kernels that a command compiles, as torch.compile does.
  compileCacheGi: 8
  # The size of /dev/shm for a command. It counts towards the pod's memory.
  sharedMemory: 1Gi
  # Overrides fields of the container's security context, such as readOnlyRootFilesystem.
  securityContext: {}
  # The keys from here on also exist under `synchronizer`, `relay` and `evaluator`.
  # Replaces the default: 2 cores and 1.5 GiB, or 8 cores and 8 GiB per GPU. RDMA devices go here too.
  resources: {}
  env: []
  envFrom: []
  volumes: []
  volumeMounts: []
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  serviceAccountAnnotations: {}
  # As the values of the same names at the end of this file, for this workload alone.
  podLabels: {}
  podSpec: {}

# A restarted learner takes its optimizer state from a peer, or else from its own checkpoint.
checkpoints:
  enabled: true
  # A URL such as s3://bucket/checkpoints, or a path in learner.volumeMounts. Without it, each learner
  # gets a claim of size `storage`, which a small pod serves to an island of several pods.
  location: ""
  # Two checkpoints must fit, each of 16 bytes per parameter with AdamW. If checkpoints or snapshots
  # are at a URL, the pod's /tmp gets this much room for the download.
  storage: 10Gi
  everySeconds: 300

# Snapshots of the whole fleet, which are taken periodically, at the end, and by `diloco snapshot`.
snapshots:
  # A URL, or a path in a volume that learners and synchronizers share. Without it, a snapshot stays in
  # the leader's store and holds no learner's state, so a restore begins with fresh optimizers.
  location: ""
  # The snapshot that a stopped fleet returns to, as "TERM.STEP".
  restore: ""
  # With `restore`: the `location` of another run, which is only read. A new install then begins as a
  # branch of that run.
  branchFrom: ""
  # With `restore`: `discarded` skips the data of the discarded rounds. With leased data, a number
  # skips so many samples.
  skipData: ""

synchronizer:
  # Defaults to `image`. Set it so that a new learner image does not restart the synchronizers.
  image: ""
  # Shards of each of the two synchronizers. With 1, a synchronizer holds the model itself. Shards
  # take its image, resources, nodeSelector, tolerations, podLabels, and podSpec without containers.
  # With snapshots.location, they also take its volumes, serviceAccountAnnotations, envFrom, and env
  # other than DILOCO_*.
  shards: 1
  # The default resources and claims suffice for 45M parameters per process.
  storage: 10Gi
  shardStorage: 5Gi
  # The shards' resources, if they differ from the synchronizer's.
  shardResources: {}
  # The shards' own variables, such as DILOCO_MAX_PEER_STREAMS.
  shardEnv: []
  # Seconds in which a stopping synchronizer or shard checks and repairs its store.
  graceSeconds: 60

# Lets other clusters reach all shards through one more load balancer, instead of through the leader.
# Set it in every release. The values under `hub` apply to its Service too. It also takes resources,
# nodeSelector, tolerations, podAnnotations, podLabels and podSpec.
router:
  enabled: false
  # Role `datacenter`: the DNS name or IP address of the hub's Service `router`.
  address: ""
  # HAProxy 2.6 or later, with a shell. It drains only if the image has STOPSIGNAL SIGUSR1, as this one does.
  image: haproxy:3.2
  replicas: 2

# A third synchronizer with its shards, outside the hub. It needs the router. Set it in every release.
standby:
  # The datacenter whose release runs it.
  datacenter: ""
  # The DNS name or IP address of that release's Service `standby-router`.
  address: ""

# Sums the pushes of this datacenter's learners and fetches each update once, so that the link to the
# hub carries one learner's traffic. It runs synchronizer.image. With cert-manager, set both values in
# the hub's release too, which issues the certificates.
relay:
  enabled: false
  # Relays divide the synchronizer's shards among themselves. Any beyond that number are spares.
  replicas: 1

# Writes the model into its claim when the run ends. It also evaluates the shipped trainer's model.
evaluator:
  enabled: true
  # Your script that evaluates your own model, written like `command`. Size `resources` for it.
  # It gets learner.sharedMemory in /dev/shm, and learner.scratchGi in /tmp, which is its HOME.
  command: []
  storage: 5Gi
  # A folder in object storage that also receives the model, such as s3://bucket/model.
  uploadTo: ""
  # Seconds in which a stopped evaluator writes the model.
  graceSeconds: 120

# A small pod that issues the certificates, and brings back killed pods and the learners of a lost node.
# It runs synchronizer.image, and takes the same keys for its pod as the router. Turn it off only if you
# may not create a Role in the namespace, and then choose another tls.mode.
caretaker:
  enabled: true

redis:
  image: redis:7-bookworm
  # Three Redis servers with Sentinel on three nodes, so that merging survives the loss of any node.
  sentinel: false
  nodeSelector: {}
  tolerations: []
  podLabels: {}
  podSpec: {}
  external:
    # An address as in docs/redis.md, without the password. The chart then runs no Redis.
    url: ""
    # A Secret with key `password`.
    passwordSecret: ""
    # A Secret with key ca.crt, and with tls.crt and tls.key if clientCertificate is true.
    tlsSecret: ""
    clientCertificate: false
    # The network policy's destinations and ports.
    to:
      - ipBlock: {cidr: 0.0.0.0/0}
      - namespaceSelector: {}
    ports: [6379, 26379]

tls:
  # With `auto`, the hub has an authority of its own, and datacenters join it with a code. `cert-manager`
  # issues the certificates instead, and `secrets` mounts those that `diloco certs secrets` prints.
  # `none` is plaintext, for role `all` in a private cluster.
  mode: auto
  # Peers that are refused despite a valid certificate, each as ROLE/NAME.
  denied: []

hub:
  # Role `hub`: the Services of the two synchronizers, and the networks that may connect to them.
  serviceType: LoadBalancer
  serviceAnnotations: {}
  allowFrom: [0.0.0.0/0]
  # Role `datacenter`: the DNS names or IP addresses of those two Services, and their networks.
  addresses: []
  networks: [0.0.0.0/0]
  # Role `datacenter` with tls.mode `auto`: the codes of `diloco invite --days inf` for its learners and
  # its relay. They are kept in Secret `join` as `code` and `relay-code`, which you may also create yourself.
  code: ""
  relayCode: ""

networkPolicy:
  # Denies all traffic of the fleet's pods but their own, DNS, and the following.
  enabled: true
  # Allows port 443 of public addresses, as for S3, Hugging Face and W&B.
  allowHttps: false
  # Further NetworkPolicy egress rules for learners, the evaluator and the synchronizers.
  egress: []
  # With learner.hostNetwork: the networks of the learners' nodes, as in [10.0.0.0/16]. They may connect
  # to this release's synchronizers, shards and relays.
  nodes: []

monitoring:
  # Monitors and alerts for the Prometheus operator, and a Grafana dashboard.
  enabled: false
  # Prometheus's namespace, and the labels by which it selects monitors and rules.
  namespace: monitoring
  labels: {}

# Empty uses the cluster's default.
storageClass: ""
# Creates two PriorityClasses, so that learners are preempted before synchronizers.
priorityClasses: false
# A Secret with keys `key`, `redis-password` and, for Sentinel, `redis-admin-password`. By default
# the chart generates one. Without the caretaker, each `helm template` would generate another.
existingSecret: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []
# Labels for all pods.
podLabels: {}
# Any fields of a pod's spec, for all pods, such as runtimeClassName, affinity or priorityClassName.
# Maps are merged into the chart's, and null removes a field. An object in a list changes the one of
# the same name, and is otherwise added.
podSpec: {}
