# Scrapes every node of a mesh. By default, a node serves HTTP on loopback only, at its base port + 5.
global:
  scrape_interval: 15s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: meshnode
    # Create the key beside this file: meshnode models key add prometheus --read --model none > meshnode.key
    authorization: {credentials_file: meshnode.key}
    static_configs:
      - targets: ["localhost:7705"]
