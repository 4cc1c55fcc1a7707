# A database pinned to one node, with its password in a secret.
version: "3.9"
services:
  db:
    image: mariadb:11
    environment: {MARIADB_ROOT_PASSWORD_FILE: /run/secrets/password, STEP: "${STEP:-1}"}
    secrets: [password, {source: other, target: key.pem, uid: "999", gid: "999", mode: 0400}]
    volumes:
      - {type: volume, source: data, target: /var/lib/mysql, volume: {nocopy: true}}
      - shared:/shared:nocopy
      - {type: tmpfs, target: /tmp, tmpfs: {size: 67108864}}
    stop_grace_period: 2m
    stop_signal: SIGTERM
    sysctls: {net.core.somaxconn: "1024"}
    ulimits: {nproc: 65535, nofile: {soft: 20000, hard: 40000}}
    healthcheck: {test: mariadb-admin ping, interval: 1m, timeout: 3s}
    deploy:
      endpoint_mode: dnsrr
      placement: {constraints: [node.labels.disk == ssd]}
      restart_policy: {condition: any, delay: 5s, max_attempts: 3, window: 120s}
volumes:
  data: {driver: local, labels: {keep: "yes"}}
  shared: {driver_opts: {type: nfs, o: "addr=192.0.2.9,rw", device: ":/export"}}
secrets:
  password: {file: ./password}
  other: {file: ./password, name: shared_key}
