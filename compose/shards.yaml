# Two shards for each synchronizer, each with a volume of its own:
#   docker compose -f compose.yaml -f shards.yaml up
# To change their number, see compose/README.md.
x-shard: &shard
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}
  image: decoupled-diloco/synchronizer:${IMAGE_TAG:-dev}
  build:
    context: ${CLONE:-..}
    target: synchronizer
  restart: unless-stopped
  stop_grace_period: 30s
  # Learners push to the shards directly. Shards have no use for Redis, so they are not on `hub`.
  networks: [dc-a, dc-b]
  depends_on:
    certs: {condition: service_completed_successfully}
  env_file: [{path: "${SETTINGS_FILE:-.env}", required: false}]
  environment:
    DILOCO_ADDRESS: 0.0.0.0:50051
    DILOCO_TLS_CA: /var/lib/diloco/certs/synchronizer/synchronizer/ca.crt
    DILOCO_DENIED_FILE: /var/lib/diloco/certs/synchronizer/denied
    # Probes have no certificate.
    DILOCO_HEALTH_ADDRESS: 127.0.0.1:50059
    DILOCO_STORE: /var/lib/diloco/store
    DILOCO_THREADS: ${MERGE_THREADS:-0}
    OMP_NUM_THREADS: ${OMP_NUM_THREADS:-1}
  healthcheck:
    test: ["CMD", "diloco-health", "serving", "127.0.0.1:50059"]
    interval: 10s
    timeout: 10s
    start_period: 60s
    retries: 3

services:
  # A shard has a certificate of the role `synchronizer`, for the name of its service.
  certs:
    environment: {SHARDS: shard-0 shard-1 standby-shard-0 standby-shard-1}

  # The dependencies also stop a synchronizer before its shards, so it can finish rounds in flight.
  synchronizer:
    environment:
      DILOCO_SHARD_ADDRESSES: shard-0:50051,shard-1:50051
    depends_on:
      shard-0: {condition: service_healthy}
      shard-1: {condition: service_healthy}

  standby:
    environment:
      DILOCO_SHARD_ADDRESSES: standby-shard-0:50051,standby-shard-1:50051
    depends_on:
      standby-shard-0: {condition: service_healthy}
      standby-shard-1: {condition: service_healthy}

  shard-0:
    <<: *shard
    labels: {org.decoupled-diloco.role: shard, org.decoupled-diloco.shard-of: synchronizer}
    command:
      - shard
      - --tls-cert=/var/lib/diloco/certs/synchronizer/shard-0/tls.crt
      - --tls-key=/var/lib/diloco/certs/synchronizer/shard-0/tls.key
    volumes: [shard-0:/var/lib/diloco/store, synchronizer-certs:/var/lib/diloco/certs/synchronizer:ro]

  shard-1:
    <<: *shard
    labels: {org.decoupled-diloco.role: shard, org.decoupled-diloco.shard-of: synchronizer}
    command:
      - shard
      - --tls-cert=/var/lib/diloco/certs/synchronizer/shard-1/tls.crt
      - --tls-key=/var/lib/diloco/certs/synchronizer/shard-1/tls.key
    volumes: [shard-1:/var/lib/diloco/store, synchronizer-certs:/var/lib/diloco/certs/synchronizer:ro]

  standby-shard-0:
    <<: *shard
    labels: {org.decoupled-diloco.role: shard, org.decoupled-diloco.shard-of: standby}
    command:
      - shard
      - --tls-cert=/var/lib/diloco/certs/synchronizer/standby-shard-0/tls.crt
      - --tls-key=/var/lib/diloco/certs/synchronizer/standby-shard-0/tls.key
    volumes: [standby-shard-0:/var/lib/diloco/store, synchronizer-certs:/var/lib/diloco/certs/synchronizer:ro]

  standby-shard-1:
    <<: *shard
    labels: {org.decoupled-diloco.role: shard, org.decoupled-diloco.shard-of: standby}
    command:
      - shard
      - --tls-cert=/var/lib/diloco/certs/synchronizer/standby-shard-1/tls.crt
      - --tls-key=/var/lib/diloco/certs/synchronizer/standby-shard-1/tls.key
    volumes: [standby-shard-1:/var/lib/diloco/store, synchronizer-certs:/var/lib/diloco/certs/synchronizer:ro]

volumes:
  shard-0:
  shard-1:
  standby-shard-0:
  standby-shard-1:
