site_name: swarmnet
site_dir: out/site
exclude_docs: |
  *.py
  __pycache__/
use_directory_urls: false
theme:
  name: mkdocs
  color_mode: auto
  user_color_mode_toggle: true
  highlightjs: false
markdown_extensions: [tables, fenced_code, {toc: {permalink: true}}]
validation: {omitted_files: warn, absolute_links: warn, unrecognized_links: warn, anchors: warn}
nav:
  - Getting started: [index.md, tutorial.md, labs.md, install.md, concepts.md]
  - Guides:
      - Networking: [networks.md, underlay.md, encryption.md, policy.md, egress-policy.md]
      - Workloads: [services.md, volumes.md, volume-backups.md, stacks.md, images.md, docker.md, runtimes.md, store-mode.md, api.md]
      - Operations: [production.md, cluster.md, remote-access.md, certificates.md, recovery.md, upgrade.md, monitoring.md, sick-hosts.md, troubleshooting.md]
  - Reference:
      - Timers, limits and exceptions: [host-reference.md, package-reference.md, network-reference.md, underlay-reference.md, encryption-reference.md, policy-reference.md, service-reference.md, stack-reference.md, image-reference.md, runtime-reference.md, runtime-dns.md, volume-reference.md, cluster-reference.md, recovery-reference.md, upgrade-reference.md, lab-reference.md, performance.md]
      - Interfaces:
          - Commands: commands.md
          - formatting.md
          - docker-options.md
          - API reference: api-reference.md
          - Metrics: metrics.md
          - events.md
          - Log events: log-events.md
      - Security: [security.md, audit.md, security-testing.md, wire-formats.md]
  - Design: [design/raft.md, design/gossip.md, design/threading.md]
