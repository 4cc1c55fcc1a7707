# YAML anchors, an env file and variable interpolation.
version: "3.9"
x-common: &common
  image: ${REGISTRY:-registry.example}/shop:${TAG-latest}
  env_file: [shop.env]
  networks: [inside]
  deploy: &deploy
    replicas: 3
    update_config: {parallelism: 1, delay: 10s, order: start-first, failure_action: rollback, monitor: 1m, max_failure_ratio: 0.3}
    rollback_config: {parallelism: 0, order: stop-first, failure_action: continue}
services:
  web:
    <<: *common
    command: serve --port 80 --name "the shop"
    ports: ["8081:80", "8443:443/tcp", "5353:53/udp", "7000-7002:7000-7002"]
    environment: {STEP: "${STEP:-1}", PRICE: 5$$}
  worker:
    <<: *common
    command: [work]
    entrypoint: /bin/entry --quiet
    deploy:
      <<: *deploy
      replicas: 1
      labels: {com.example.team: shop}
    labels: [com.example.kind=worker, com.example.none]
networks:
  inside: {driver: overlay, driver_opts: {encrypted: "true"}, internal: true}
