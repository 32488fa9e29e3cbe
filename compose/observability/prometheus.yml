# The leader exports the fleet's metrics. Standbys and learners export their own.
global:
  scrape_interval: 5s
  evaluation_interval: 5s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: synchronizer
    static_configs:
      - targets: ["synchronizer:8080", "standby:8080"]

  # Learners join and leave, so every address of these DNS names is scraped.
  - job_name: learner
    dns_sd_configs:
      - names: [learner, learner-b]
        type: A
        port: 8080
        refresh_interval: 10s
