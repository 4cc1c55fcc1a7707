# Zensical's configuration. Build the site with `make docs`.
site_name: swarmnet
site_dir: out/site
exclude_docs: |
  *.py
  __pycache__/
use_directory_urls: false
theme:
  font: false  # web fonts would come from another host
  icon: {logo: lucide/network}
  features: [content.code.copy, navigation.footer, navigation.sections, search.highlight]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: {icon: lucide/moon, name: Switch to dark mode}
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: {icon: lucide/sun, name: Switch to light mode}
plugins: [search, offline]
extra:
  polyfills: [theme/iframe-worker.js]
extra_css: [theme/manual.css]
markdown_extensions:
  - tables
  - toc: {permalink: true}
  - pymdownx.highlight: {pygments_lang_class: true}
  - pymdownx.superfences
  - docs.theme.extension:Manual
nav:
  - Getting started:
      - Overview: index.md
      - concepts.md
      - tutorial.md
      - install.md
      - labs.md
  - Guides:
      - Networking: [networks.md, underlay.md, encryption.md, policy.md, egress-policy.md]
      - Workloads: [services.md, stacks.md, images.md, volumes.md, volume-backups.md]
      - Other tools: [docker.md, migration.md, beside-docker.md, runtimes.md, store-mode.md, store-access.md, store-migration.md, api.md]
      - Operations: [production.md, cluster.md, remote-access.md, certificates.md, recovery.md, upgrade.md, monitoring.md, log-shipping.md, sick-hosts.md]
      - troubleshooting.md
  - Reference:
      - Interfaces:
          - Commands: commands.md
          - formatting.md
          - docker-options.md
          - API: api-reference.md
          - Metrics: metrics.md
          - events.md
          - Log events: log-events.md
      - Timers and limits:
          - Hosts: host-reference.md
          - Packages: package-reference.md
          - Networks: network-reference.md
          - Underlay: underlay-reference.md
          - Encryption: encryption-reference.md
          - Policy: policy-reference.md
          - Services: service-reference.md
          - Stacks: stack-reference.md
          - Images: image-reference.md
          - Volumes: volume-reference.md
          - Runtimes: runtime-reference.md
          - Runtimes' DNS: runtime-dns.md
          - Cluster: cluster-reference.md
          - Recovery: recovery-reference.md
          - Upgrades: upgrade-reference.md
          - Labs: lab-reference.md
          - Performance: performance.md
      - Security:
          - Threat model: security.md
          - audit.md
          - security-testing.md
          - wire-formats.md
  - Design: [design/raft.md, design/gossip.md, design/threading.md]
