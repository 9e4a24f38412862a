# An example for Prometheus. Give each cluster a job of its own, whose name begins with dstack-kms.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: dstack-kms
    static_configs:
      # node.admin_listen of each node
      - targets: ["kms-1:7101", "kms-2:7101", "kms-3:7101"]
  - job_name: dstack-agent
    static_configs:
      # admin.listen of each agent that has one
      - targets: ["web-1:7101"]
