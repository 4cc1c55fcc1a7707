# A global service, configs and resource limits.
version: "3.9"
x-limits: &limits
  limits: {memory: 128M, cpus: "0.5"}
  reservations: {memory: 64M, cpus: "0.1"}
services:
  metrics:
    image: example/metrics:v2
    user: root
    hostname: metrics
    command: ["--config=/etc/metrics.yml", "--retention=${RETENTION:-24h}"]
    configs:
      - source: metrics
        target: /etc/metrics.yml
        uid: "0"
        gid: "0"
        mode: 0444
      - rules
    volumes: [metrics:/data]
    networks: [net]
    healthcheck:
      test: ["CMD", "wget", "-qO-", "http://localhost:9090/-/healthy"]
      interval: 5s
      timeout: 10s
      retries: 5
      start_period: 30s
    deploy:
      mode: replicated
      replicas: 1
      resources: {limits: {memory: 2048M}, reservations: {memory: 128M}}
  exporter:
    image: example/exporter
    environment:
      - STEP=${STEP:-1}
      - NODE_ID={{.Node.ID}}
    volumes: ["/proc:/host/proc:ro", "/sys:/host/sys:ro", "/:/rootfs:ro"]
    networks: [net]
    deploy:
      mode: global
      resources: *limits
networks:
  net: {driver: overlay, attachable: true}
volumes: {metrics: {}}
configs:
  metrics: {file: ./metrics.conf}
  rules: {file: ./metrics.conf, labels: {kind: rules}}
