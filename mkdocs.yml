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
  - Usage: [networks.md, underlay.md, encryption.md, policy.md, egress-policy.md, services.md, stacks.md, images.md, docker.md, runtimes.md, runtime-dns.md, store-mode.md]
  - Operations: [production.md, cluster.md, remote-access.md, certificates.md, recovery.md, upgrade.md, monitoring.md, troubleshooting.md]
  - Background: [security.md, security-testing.md, performance.md]
  - Design: [design/raft.md, design/gossip.md, design/threading.md]
  - Reference:
      - Commands: commands.md
      - formatting.md
      - docker-options.md
      - api.md
      - API reference: api-reference.md
      - Metrics: metrics.md
      - events.md
      - Log events: log-events.md
      - wire-formats.md
