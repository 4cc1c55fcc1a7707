# Configuration for a Prometheus agent on each host. Set the address of your server below. The server needs
# --web.enable-remote-write-receiver and alerts.yml. Start the agent with the host's name:
#
#   HOSTNAME=$(hostname) prometheus --agent --config.file=agent.yml
#   HOSTNAME=$(hostname) prometheus --enable-feature=agent,expand-external-labels --config.file=agent.yml   # Prometheus 2
global:
  scrape_interval: 15s
  external_labels: {host: "${HOSTNAME}"}
scrape_configs:
  - job_name: swarmnet-manager
    static_configs: [{targets: ["127.0.0.1:9477"]}]
  - job_name: swarmnet-worker
    static_configs: [{targets: ["127.0.0.1:9478"]}]
remote_write:
  - url: http://prometheus.example:9090/api/v1/write
    write_relabel_configs:
      # All hosts scrape the same loopback address, so label each series by host. Without a name, send nothing.
      - {source_labels: [host], regex: '(\$.*)?', action: drop}
      - {source_labels: [host], target_label: instance}
      - {regex: host, action: labeldrop}
