# A whole fleet on one machine: run `docker compose up --build` in this folder. See
# compose/README.md, and .env.example for the settings.
#
#   hub    Redis and the synchronizers; no other service reaches Redis
#   dc-a   a datacenter: synchronizers, evaluator, learners of service `learner`
#   dc-b   another one: synchronizers, learners of service `learner-b`
#
# Learners only make outbound connections, to the synchronizers and to their datacenter's relay. All
# of them use mutual TLS, with certificates that the service `certs` issues.
#
# Compose resolves every path from the folder of its first file. In a project of `diloco init`, that
# is the user's folder, so CLONE names this clone, and SETTINGS_FILE the project's compose.env.
name: decoupled-diloco

x-hardened: &hardened
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}

# Each program takes its own settings from the whole file. `prepare` refuses those that none would.
x-configured: &configured
  env_file: [{path: "${SETTINGS_FILE:-.env}", required: false}]

# The shell may override these. A variable without a value comes from there or the file, or stays unset.
x-run: &run
  DILOCO_NUM_LEARNERS: ${DILOCO_NUM_LEARNERS:-3}
  DILOCO_TOTAL_TOKENS:
  DILOCO_TOTAL_GLOBAL_STEPS:
  DILOCO_EPOCHS:
  DILOCO_DATA_MODE:
  DILOCO_DATA_LENGTH:
  DILOCO_QUORUM:
  DILOCO_RECIPE:
  DILOCO_SYNC_INTERVAL:
  DILOCO_NUM_FRAGMENTS:
  DILOCO_CODEC_UP:
  DILOCO_CODEC_DOWN:
  DILOCO_WEIGHTING:
  DILOCO_OUTER_OPTIMIZER:
  DILOCO_OUTER_LEARNING_RATE:
  DILOCO_OUTER_MOMENTUM:
  DILOCO_REPLICATION:
  DILOCO_SNAPSHOT_EVERY:

x-operator: &operator
  DILOCO_TLS_CERT: /var/lib/diloco/certs/operator/operator/tls.crt
  DILOCO_TLS_KEY: /var/lib/diloco/certs/operator/operator/tls.key
  DILOCO_TLS_CA: /var/lib/diloco/certs/operator/operator/ca.crt

x-viewer: &viewer
  DILOCO_TLS_CERT: /var/lib/diloco/certs/viewer/evaluator/tls.crt
  DILOCO_TLS_KEY: /var/lib/diloco/certs/viewer/evaluator/tls.key
  DILOCO_TLS_CA: /var/lib/diloco/certs/viewer/evaluator/ca.crt
  OMP_NUM_THREADS: ${OMP_NUM_THREADS:-1}

x-certified: &certified
  certs: {condition: service_completed_successfully}

x-synchronizer: &synchronizer
  <<: [*hardened, *configured]
  image: decoupled-diloco/synchronizer:${IMAGE_TAG:-dev}
  build:
    context: ${CLONE:-..}
    target: synchronizer
  restart: unless-stopped
  # Longer than --drain-s, so the leader can finish rounds in flight and release its lease.
  stop_grace_period: 30s
  networks: [hub, dc-a, dc-b]
  labels: {org.decoupled-diloco.role: synchronizer}
  environment:
    # The operator's certificate serves `docker compose exec synchronizer diloco`, and commands on
    # the host fetch it from here. The synchronizer's own is in its flags.
    <<: [*run, *operator]
    DILOCO_ADDRESS: 0.0.0.0:50051
    DILOCO_DENIED_FILE: /var/lib/diloco/certs/synchronizer/denied
    # Probes have no certificate.
    DILOCO_HEALTH_ADDRESS: 127.0.0.1:50059
    # The status page and metrics are read-only.
    DILOCO_HTTP_ADDRESS: 0.0.0.0:8080
    DILOCO_HTTP_INSECURE: "true"
    DILOCO_STORE: /var/lib/diloco/store
    DILOCO_SNAPSHOTS: ${DILOCO_SNAPSHOTS:-/var/lib/diloco/run/snapshots}
    DILOCO_REDIS: rediss://synchronizer@redis:6379
    DILOCO_REDIS_PASSWORD_FILE: /var/lib/diloco/certs/synchronizer/redis-password
    DILOCO_REDIS_CA: /var/lib/diloco/certs/synchronizer/synchronizer/ca.crt
    DILOCO_KEY_FILE: /var/lib/diloco/key/synchronizer.key
    DILOCO_THREADS: ${MERGE_THREADS:-0}
    OMP_NUM_THREADS: ${OMP_NUM_THREADS:-1}
  depends_on:
    <<: *certified
    prepare: {condition: service_completed_successfully}
    redis: {condition: service_healthy}
  healthcheck:
    test: ["CMD", "diloco-health", "serving", "127.0.0.1:50059"]
    interval: 10s
    timeout: 10s
    start_period: 60s
    retries: 3

x-trainer: &trainer
  <<: *hardened
  image: decoupled-diloco/learner:${IMAGE_TAG:-dev}
  build:
    context: ${CLONE:-..}
    target: learner
    args: {TORCH_INDEX: "${TORCH_INDEX:-https://download.pytorch.org/whl/cpu}"}
  environment:
    OMP_NUM_THREADS: ${OMP_NUM_THREADS:-1}

x-relay: &relay
  <<: *hardened
  image: decoupled-diloco/synchronizer:${IMAGE_TAG:-dev}
  build:
    context: ${CLONE:-..}
    target: synchronizer
  entrypoint: [diloco, relay, "--synchronizer=synchronizer:50051,standby:50051", "--address=0.0.0.0:50071"]
  environment: &relay-environment
    DILOCO_HEALTH_ADDRESS: 127.0.0.1:50059
    DILOCO_DENIED_FILE: /var/lib/diloco/certs/relay/denied
    OMP_NUM_THREADS: ${OMP_NUM_THREADS:-1}
  volumes: [relay-certs:/var/lib/diloco/certs/relay:ro]
  depends_on: *certified
  restart: unless-stopped
  healthcheck:
    test: ["CMD", "diloco-health", "serving", "127.0.0.1:50059"]
    interval: 10s
    timeout: 10s
    start_period: 60s
    retries: 3

x-learner: &learner
  <<: [*hardened, *configured]
  # It has no `build`, which would overwrite the user's image. `prepare` builds the default one.
  image: ${LEARNER_IMAGE:-decoupled-diloco/learner:${IMAGE_TAG:-dev}}
  user: "10001:10001"
  entrypoint: [diloco-learner]
  tmpfs: ["/tmp:exec"] # torch.compile loads its kernels from there
  shm_size: 1gb # DataLoader workers pass their batches through it
  # Each container takes a free certificate, and notes the learner id in it in a volume of its own
  # (`self`). With leased data, they may join and leave at any time. A drained learner exits with 0,
  # so it is not restarted.
  command:
    - train
    - --address=synchronizer:50051,standby:50051
    - --run-dir=/var/lib/diloco/run
    - --snapshots=${DILOCO_SNAPSHOTS:-/var/lib/diloco/run/snapshots}
    - --learner-id-file=/var/lib/diloco/self/learner-id
    - --drained-exit-code=0
    - --metrics-address=0.0.0.0:8080
    - --pace=${PACE:-0}
  environment: &learner-environment
    OMP_NUM_THREADS: ${OMP_NUM_THREADS:-1}
    DILOCO_HTTP_INSECURE: "true" # The metrics are read-only.
    DILOCO_COMMAND: ${LEARNER_COMMAND:-${DILOCO_COMMAND:-}}
    DILOCO_INTEGRATION: ${LEARNER_INTEGRATION:-}
    DILOCO_CHECKPOINTS: ${DILOCO_CHECKPOINTS:-/var/lib/diloco/run/checkpoints}
    DILOCO_CHECKPOINT_EVERY_S: ${DILOCO_CHECKPOINT_EVERY_S:-60}
    DILOCO_STEP_TIMEOUT_S: ${DILOCO_STEP_TIMEOUT_S:-3600}
    DILOCO_FAIL_IF_ENDED_EARLY: ${DILOCO_FAIL_IF_ENDED_EARLY:-false}
    DILOCO_AUTOMATIC: ${DILOCO_AUTOMATIC:-all}
    DILOCO_CHECK_BATCHES: ${DILOCO_CHECK_BATCHES:-true}
    DILOCO_MERGED_BUFFERS: ${DILOCO_MERGED_BUFFERS:-}
    DILOCO_FINGERPRINTS: ${DILOCO_FINGERPRINTS:-}
    DILOCO_STOP_TIMEOUT_S: ${DILOCO_STOP_TIMEOUT_S:-50}
    # The user's image has no account for this user, and PyTorch asks for its name.
    USER: diloco
    HOME: /tmp
  restart: on-failure
  # Longer than DILOCO_STOP_TIMEOUT_S, for the last step, the checkpoint and the script's own save.
  stop_grace_period: 60s
  volumes:
    - run:/var/lib/diloco/run
    - /var/lib/diloco/self
    - learner-certs:/var/lib/diloco/certs/learner:ro
  depends_on:
    <<: *certified
    prepare: {condition: service_completed_successfully}
    synchronizer: {condition: service_healthy}
    # Not awaited at startup. The dependency only makes it stop after this service.
    standby: {condition: service_started}
  healthcheck:
    test:
      - CMD
      - diloco-health
      - writing
      - /var/lib/diloco/run
      - --name-file=/var/lib/diloco/self/learner-id
      - --max-age=${LEARNER_MAX_STEP_S:-60}
      - --stepped
    interval: 20s
    timeout: 10s
    start_period: 120s
    retries: 3

services:
  # Issues the certificates that are missing or have less than a third of their validity left, and
  # the Redis password, then exits. Overlays name further SHARDS and REDIS_HOSTS.
  certs:
    <<: *trainer
    entrypoint:
      - sh
      - -ec
      - |
        cd /var/lib/diloco/certs
        diloco certs fleet --dir=. --days=${CERTIFICATE_DAYS:-1825} \
          --synchronizer=synchronizer --synchronizer=standby --relays=a=1 --relays=b=1 \
          --learners=learner-a=${MAX_LEARNERS:-64} --learners=learner-b=${MAX_LEARNERS:-64} \
          $$(for name in $$SHARDS; do echo --synchronizer=$$name; done) \
          $$(for host in $$REDIS_HOSTS; do echo --redis-host=$$host; done) "$$@"
        install /opt/diloco/redis/* redis
        # A run that began in plaintext keeps its learners' ids, and so their checkpoints and data
        # shards. The links have short names, which learners take first.
        count=0
        for site in $$(find ../run/learner-ids -name site 2>/dev/null | sort); do
          id=$$(basename $$(dirname $$site))
          diloco certs issue --dir=. --days=${CERTIFICATE_DAYS:-1825} --keep learner/$$id
          ln -sfn $$id learner/$$(cat $$site)-$$((count += 1))
        done
      - certs
    network_mode: none
    labels: {org.decoupled-diloco.role: certs}
    volumes:
      - run:/var/lib/diloco/run:ro
      # The authority's key. No other service mounts it.
      - authority:/var/lib/diloco/certs/authority
      - synchronizer-certs:/var/lib/diloco/certs/synchronizer
      - learner-certs:/var/lib/diloco/certs/learner
      - relay-certs:/var/lib/diloco/certs/relay
      - viewer-certs:/var/lib/diloco/certs/viewer
      - operator-certs:/var/lib/diloco/certs/operator
      - redis-certs:/var/lib/diloco/certs/redis
    healthcheck: {disable: true}

  # `certs` puts the files of compose/redis beside its certificate, which it reads through its group.
  redis:
    <<: *hardened
    image: redis:7-bookworm
    command: [start-redis]
    environment:
      PATH: /var/lib/diloco/certs/redis:/usr/local/bin:/usr/bin:/bin
    group_add: ["10001"]
    depends_on: *certified
    user: redis
    restart: unless-stopped
    stop_grace_period: 10s
    networks: [hub]
    volumes: [redis:/data, redis-certs:/var/lib/diloco/certs/redis:ro]
    labels: {org.decoupled-diloco.role: redis}
    healthcheck:
      test: [CMD-SHELL, "redis-cli ping | grep -q PONG"]
      interval: 5s
      timeout: 5s
      retries: 5

  # Writes the settings, the corpus and the synchronizers' key unless they exist, then exits.
  prepare:
    <<: [*trainer, *configured]
    entrypoint:
      - diloco
      - prepare
      - --run-dir=/var/lib/diloco/run
      - --key-file=/var/lib/diloco/key/synchronizer.key
    command: [--compose]
    environment:
      <<: *run
      DILOCO_PRESET:
      DILOCO_BATCH_SIZE:
      DILOCO_SEQUENCE_LENGTH:
      DILOCO_LEARNING_RATE:
      DILOCO_SEED:
      DILOCO_COMMAND: ${LEARNER_COMMAND:-${DILOCO_COMMAND:-}}
      DILOCO_DATA: ${DILOCO_DATA:-${DATA_DIR:+/data}}
    network_mode: none
    labels: {org.decoupled-diloco.role: prepare}
    volumes:
      - run:/var/lib/diloco/run
      - key:/var/lib/diloco/key
      - ${DATA_DIR:-no-data}:/data:ro
    healthcheck: {disable: true}

  synchronizer:
    <<: *synchronizer
    command:
      - serve
      - --config=/var/lib/diloco/run/synchronizer.toml
      - --trainer-json-file=/var/lib/diloco/run/trainer.json
      - --journal=/var/lib/diloco/run/metrics/synchronizer-0.jsonl
      - --advertise=synchronizer:50051
      - --peers=standby:50051
      - --tls-cert=/var/lib/diloco/certs/synchronizer/synchronizer/tls.crt
      - --tls-key=/var/lib/diloco/certs/synchronizer/synchronizer/tls.key
      - --redis-cert=/var/lib/diloco/certs/synchronizer/synchronizer/tls.crt
      - --redis-key=/var/lib/diloco/certs/synchronizer/synchronizer/tls.key
    ports: ["127.0.0.1:${SYNCHRONIZER_PORT:-50051}:50051", "127.0.0.1:${STATUS_PORT:-8080}:8080"]
    volumes:
      - run:/var/lib/diloco/run
      - store-0:/var/lib/diloco/store
      - key:/var/lib/diloco/key:ro
      - synchronizer-certs:/var/lib/diloco/certs/synchronizer:ro
      - operator-certs:/var/lib/diloco/certs/operator:ro

  # A second synchronizer with its own store. Either may lead; the other is the standby.
  standby:
    <<: *synchronizer
    command:
      - serve
      - --config=/var/lib/diloco/run/synchronizer.toml
      - --trainer-json-file=/var/lib/diloco/run/trainer.json
      - --journal=/var/lib/diloco/run/metrics/synchronizer-1.jsonl
      - --advertise=standby:50051
      - --peers=synchronizer:50051
      - --tls-cert=/var/lib/diloco/certs/synchronizer/standby/tls.crt
      - --tls-key=/var/lib/diloco/certs/synchronizer/standby/tls.key
      - --redis-cert=/var/lib/diloco/certs/synchronizer/standby/tls.crt
      - --redis-key=/var/lib/diloco/certs/synchronizer/standby/tls.key
    ports: ["127.0.0.1:${STANDBY_PORT:-50052}:50051", "127.0.0.1:${STANDBY_STATUS_PORT:-8081}:8080"]
    volumes:
      - run:/var/lib/diloco/run
      - store-1:/var/lib/diloco/store
      - key:/var/lib/diloco/key:ro
      - synchronizer-certs:/var/lib/diloco/certs/synchronizer:ro
      - operator-certs:/var/lib/diloco/certs/operator:ro

  learner:
    <<: *learner
    scale: 2
    environment:
      <<: *learner-environment
      DILOCO_SITE: a
      DILOCO_TLS_POOL: /var/lib/diloco/certs/learner/*a-*
    networks: [dc-a]
    labels: {org.decoupled-diloco.role: learner, org.decoupled-diloco.datacenter: a}

  learner-b:
    <<: *learner
    environment:
      <<: *learner-environment
      DILOCO_SITE: b
      DILOCO_TLS_POOL: /var/lib/diloco/certs/learner/*b-*
    networks: [dc-b]
    labels: {org.decoupled-diloco.role: learner, org.decoupled-diloco.datacenter: b}

  # With COMPOSE_PROFILES=relay-a, the learners of datacenter a send one sum and share each update.
  relay-a:
    <<: *relay
    profiles: [relay-a]
    command: [--site=a, "--advertise=relay-a:50071"]
    environment:
      <<: *relay-environment
      DILOCO_TLS_CERT: /var/lib/diloco/certs/relay/a/tls.crt
      DILOCO_TLS_KEY: /var/lib/diloco/certs/relay/a/tls.key
      DILOCO_TLS_CA: /var/lib/diloco/certs/relay/a/ca.crt
    networks: [dc-a]
    labels: {org.decoupled-diloco.role: relay, org.decoupled-diloco.datacenter: a}

  relay-b:
    <<: *relay
    profiles: [relay-b]
    command: [--site=b, "--advertise=relay-b:50071"]
    environment:
      <<: *relay-environment
      DILOCO_TLS_CERT: /var/lib/diloco/certs/relay/b/tls.crt
      DILOCO_TLS_KEY: /var/lib/diloco/certs/relay/b/tls.key
      DILOCO_TLS_CA: /var/lib/diloco/certs/relay/b/ca.crt
    networks: [dc-b]
    labels: {org.decoupled-diloco.role: relay, org.decoupled-diloco.datacenter: b}

  # Evaluates the published copy periodically and writes the model at the end of the run. The
  # model of a LEARNER_COMMAND is evaluated by EVALUATE_COMMAND.
  evaluator:
    <<: [*hardened, *configured]
    image: ${LEARNER_IMAGE:-decoupled-diloco/learner:${IMAGE_TAG:-dev}}
    user: "10001:10001"
    entrypoint: [diloco-learner]
    tmpfs: ["/tmp:exec"]
    shm_size: 1gb
    command:
      - evaluate
      - --address=synchronizer:50051,standby:50051
      - --run-dir=/var/lib/diloco/run
      - --every=${EVALUATE_EVERY:-50}
    environment:
      <<: *viewer
      DILOCO_EVALUATE_COMMAND: ${EVALUATE_COMMAND:-}
      USER: diloco
      HOME: /tmp
    restart: on-failure
    # It writes the model before it stops.
    stop_grace_period: 60s
    networks: [dc-a]
    labels: {org.decoupled-diloco.role: evaluator}
    volumes: [run:/var/lib/diloco/run, viewer-certs:/var/lib/diloco/certs/viewer:ro]
    depends_on:
      <<: *certified
      prepare: {condition: service_completed_successfully}
      synchronizer: {condition: service_healthy}
      standby: {condition: service_started}
    healthcheck:
      test: ["CMD", "diloco-health", "writing", "/var/lib/diloco/run", "--name=evaluator"]
      interval: 20s
      timeout: 10s
      start_period: 120s
      retries: 3

  # docker compose run --rm export: the model as it is now, into the volume `run`.
  export:
    <<: [*trainer, *configured]
    profiles: [tools]
    command:
      - evaluate
      - --once
      - --address=synchronizer:50051,standby:50051
      - --run-dir=/var/lib/diloco/run
    environment: *viewer
    depends_on: *certified
    networks: [dc-a]
    labels: {org.decoupled-diloco.role: export}
    volumes: [run:/var/lib/diloco/run, viewer-certs:/var/lib/diloco/certs/viewer:ro]
    healthcheck: {disable: true}

  # docker compose run --rm generate --prompt "The ": text from the model that was written last.
  generate:
    <<: *trainer
    profiles: [tools]
    entrypoint: [diloco, generate, --model, /var/lib/diloco/run/model]
    network_mode: none
    labels: {org.decoupled-diloco.role: generate}
    volumes: [run:/var/lib/diloco/run:ro]
    healthcheck: {disable: true}

  # docker compose run --rm operator drain learner-a-1 --address synchronizer:50051,standby:50051:
  # any `diloco` command, also those that need PyTorch.
  operator:
    <<: *trainer
    profiles: [tools]
    entrypoint: [diloco]
    command: [status, "--address=synchronizer:50051,standby:50051"]
    environment: *operator
    depends_on: *certified
    networks: [dc-a]
    labels: {org.decoupled-diloco.role: operator}
    volumes: [operator-certs:/var/lib/diloco/certs/operator:ro]
    healthcheck: {disable: true}

networks:
  hub:
    internal: true
  dc-a:
  dc-b:

volumes:
  run:
  key:
  no-data:
  authority:
  synchronizer-certs:
  learner-certs:
  relay-certs:
  viewer-certs:
  operator-certs:
  redis-certs:
  redis:
  # With the default settings, a store holds about 41 bytes per parameter. Each snapshot adds about
  # 27 to `run`. docs/scale-out.md has the formulas.
  store-0:
  store-1:
