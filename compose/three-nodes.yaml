# The layout that keeps merging after the loss of any one node; see docs/redis.md:
#   docker compose -f compose.yaml -f three-nodes.yaml up
#
#   node 0   synchronizer   redis     sentinel-0
#   node 1   standby        redis-1   sentinel-1
#   node 2                  redis-2   sentinel-2
#
# Compose runs all of them on one machine, so a node is only a label here. In production, no two rows
# may share a machine. `redis` is the primary at first.
#
# Redis and Sentinel have fixed addresses. Docker drops the name of a stopped container from its DNS,
# and Sentinel blocks on look-ups, which can suspend a failover.
x-redis: &redis
  image: redis:7-bookworm
  user: redis
  group_add: ["10001"]
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "3"}
  restart: unless-stopped
  stop_grace_period: 10s

x-server: &server
  <<: *redis
  command: [start-redis]
  depends_on:
    certs: {condition: service_completed_successfully}
  healthcheck:
    test: [CMD-SHELL, "redis-cli ping | grep -q PONG"]
    interval: 5s
    timeout: 5s
    retries: 5

x-first-primary: &first-primary
  PATH: /var/lib/diloco/certs/redis:/usr/local/bin:/usr/bin:/bin
  FIRST_PRIMARY: ${HUB_NETWORK:-172.29.79}.10

x-sentinel: &sentinel
  <<: *redis
  environment: *first-primary
  command: [start-redis, sentinel]
  depends_on:
    redis: {condition: service_healthy}
    redis-1: {condition: service_healthy}
    redis-2: {condition: service_healthy}
  healthcheck:
    # Healthy once it knows both replicas and enough other Sentinels for a failover.
    test:
      - CMD-SHELL
      - >-
        redis-cli -p 26379 info sentinel | grep -q slaves=2 &&
        redis-cli -p 26379 sentinel ckquorum diloco | grep -q ^OK
    interval: 5s
    timeout: 5s
    start_period: 30s
    retries: 5

x-synchronizer: &synchronizer
  environment:
    DILOCO_REDIS: "rediss+sentinel://synchronizer@${HUB_NETWORK:-172.29.79}.20,\
      ${HUB_NETWORK:-172.29.79}.21,${HUB_NETWORK:-172.29.79}.22/diloco"
  depends_on:
    sentinel-0: {condition: service_healthy}
    sentinel-1: {condition: service_healthy}
    sentinel-2: {condition: service_healthy}

services:
  certs:
    environment:
      REDIS_HOSTS: >-
        ${HUB_NETWORK:-172.29.79}.10 ${HUB_NETWORK:-172.29.79}.11 ${HUB_NETWORK:-172.29.79}.12
        ${HUB_NETWORK:-172.29.79}.20 ${HUB_NETWORK:-172.29.79}.21 ${HUB_NETWORK:-172.29.79}.22

  synchronizer:
    <<: *synchronizer
    labels: {org.decoupled-diloco.node: "0"}

  standby:
    <<: *synchronizer
    labels: {org.decoupled-diloco.node: "1"}

  # compose.yaml gives it the rest.
  redis:
    environment: {KEEPS_ROLE: "true"}
    networks: {hub: {ipv4_address: "${HUB_NETWORK:-172.29.79}.10"}}
    labels: {org.decoupled-diloco.node: "0"}

  redis-1:
    <<: *server
    environment: *first-primary
    networks: {hub: {ipv4_address: "${HUB_NETWORK:-172.29.79}.11"}}
    volumes: [redis-1:/data, redis-certs:/var/lib/diloco/certs/redis:ro]
    labels: {org.decoupled-diloco.role: redis-replica, org.decoupled-diloco.node: "1"}

  redis-2:
    <<: *server
    environment: *first-primary
    networks: {hub: {ipv4_address: "${HUB_NETWORK:-172.29.79}.12"}}
    volumes: [redis-2:/data, redis-certs:/var/lib/diloco/certs/redis:ro]
    labels: {org.decoupled-diloco.role: redis-replica, org.decoupled-diloco.node: "2"}

  sentinel-0:
    <<: *sentinel
    networks: {hub: {ipv4_address: "${HUB_NETWORK:-172.29.79}.20"}}
    volumes: [sentinel-0:/data, redis-certs:/var/lib/diloco/certs/redis:ro]
    labels: {org.decoupled-diloco.role: sentinel, org.decoupled-diloco.node: "0"}

  sentinel-1:
    <<: *sentinel
    networks: {hub: {ipv4_address: "${HUB_NETWORK:-172.29.79}.21"}}
    volumes: [sentinel-1:/data, redis-certs:/var/lib/diloco/certs/redis:ro]
    labels: {org.decoupled-diloco.role: sentinel, org.decoupled-diloco.node: "1"}

  sentinel-2:
    <<: *sentinel
    networks: {hub: {ipv4_address: "${HUB_NETWORK:-172.29.79}.22"}}
    volumes: [sentinel-2:/data, redis-certs:/var/lib/diloco/certs/redis:ro]
    labels: {org.decoupled-diloco.role: sentinel, org.decoupled-diloco.node: "2"}

networks:
  hub:
    ipam:
      config:
        - subnet: ${HUB_NETWORK:-172.29.79}.0/24
          ip_range: ${HUB_NETWORK:-172.29.79}.128/25

volumes:
  redis-1:
  redis-2:
  sentinel-0:
  sentinel-1:
  sentinel-2:
