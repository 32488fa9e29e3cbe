# Prometheus and Grafana with the dashboard:
#   docker compose -f compose.yaml -f observability.yaml up
# Both listen only on 127.0.0.1. Grafana is read-only and needs no login.
# The alert rules and the dashboard are those of the Helm chart, which cannot read files outside its folder.
x-hardened: &hardened
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  restart: unless-stopped
  stop_grace_period: 30s
  networks: [dc-a, dc-b]

services:
  prometheus:
    <<: *hardened
    image: prom/prometheus:v3.5.0
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --storage.tsdb.retention.time=15d
    ports: ["127.0.0.1:${PROMETHEUS_PORT:-9090}:9090"]
    volumes:
      - ${CLONE:-..}/compose/observability/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ${CLONE:-..}/k8s/chart/files/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    labels: {org.decoupled-diloco.role: prometheus}
    healthcheck:
      test: ["CMD", "wget", "-q", "--spider", "http://127.0.0.1:9090/-/healthy"]
      interval: 10s
      timeout: 5s
      retries: 3

  grafana:
    <<: *hardened
    image: grafana/grafana:12.1.0
    environment:
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
    ports: ["127.0.0.1:${GRAFANA_PORT:-3000}:3000"]
    volumes:
      - ${CLONE:-..}/compose/observability/grafana/provisioning:/etc/grafana/provisioning:ro
      - ${CLONE:-..}/k8s/chart/files/dashboard.json:/etc/grafana/dashboards/decoupled-diloco.json:ro
      - grafana:/var/lib/grafana
    labels: {org.decoupled-diloco.role: grafana}
    depends_on:
      prometheus: {condition: service_healthy}
    healthcheck:
      test: ["CMD", "wget", "-q", "--spider", "http://127.0.0.1:3000/api/health"]
      interval: 10s
      timeout: 5s
      retries: 6

volumes:
  grafana:
  prometheus:
