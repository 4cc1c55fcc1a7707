# Configuration for a Prometheus server on one host. Metrics listen on loopback, so it sees only this host and, on a
# manager, the swarm-wide metrics. Use agent.yml to collect from all hosts.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [alerts.yml]
scrape_configs:
  - job_name: swarmnet-manager
    static_configs: [{targets: ["127.0.0.1:9477"]}]
  - job_name: swarmnet-worker
    static_configs: [{targets: ["127.0.0.1:9478"]}]
