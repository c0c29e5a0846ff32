# Scrapes every node in docker/compose.yaml. Each service name resolves to all of its containers.
global:
  scrape_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: meshnode
    authorization: {credentials_file: /run/secrets/node_token}
    dns_sd_configs:
      - names: [founder, node]
        type: A
        port: 7705
        refresh_interval: 5s
