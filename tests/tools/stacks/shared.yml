# External networks, volumes, secrets and configs.
version: "3.9"
services:
  user:
    image: example/user
    environment: {STEP: "${STEP:-1}"}
    volumes: ["archive:/archive:ro", "./metrics.conf:/etc/user.conf"]
    networks: [front]
    secrets: [theirs]
    configs: [{source: theirs, target: /etc/theirs}, {source: own, target: /etc/own}]
networks: {front: {external: true}}
volumes: {archive: {external: true, name: the-archive}}
secrets: {theirs: {external: true}}
configs:
  theirs: {external: true, name: their-site}
  own: {file: ./metrics.conf, template_driver: golang}
