# A datacenter with a slow link and slow learners:
#   docker compose -f compose.yaml -f chaos.yaml up
# `link` sets a token bucket on what the first container of learner-b sends, in that container's network, and
# takes it away when it is stopped. Faults that come and go: `diloco chaos run`.
services:
  learner-b:
    cpus: ${LEARNER_B_CPUS:-1.0}

  link:
    image: decoupled-diloco/link:${IMAGE_TAG:-dev}
    build:
      context: ${CLONE:-..}
      target: link
    network_mode: service:learner-b
    # Changing the network requires root with NET_ADMIN. This container has no other capability.
    user: "0:0"
    cap_drop: [ALL]
    cap_add: [NET_ADMIN]
    security_opt: ["no-new-privileges:true"]
    read_only: true
    init: true
    restart: unless-stopped
    labels: {org.decoupled-diloco.role: link}
    command:
      - sh
      - -ec
      - |
        trap 'tc qdisc del dev eth0 root; exit 0' TERM INT
        tc qdisc replace dev eth0 root tbf rate ${LINK_RATE:-10mbit} burst 32kbit latency ${LINK_LATENCY:-400ms}
        tc qdisc show dev eth0
        # A restarted learner gets a new network namespace, so this container must restart to follow
        # it.
        while tc qdisc show dev eth0 | grep -q tbf; do sleep 2 & wait $$!; done
        exit 1
    healthcheck:
      test: [CMD-SHELL, "tc qdisc show dev eth0 | grep -q tbf"]
      interval: 10s
      timeout: 5s
      retries: 3
