# Placement, logging and restart policies.
version: "3.9"
services:
  spread:
    image: example/spread
    environment: ["STEP=${STEP:-1}"]
    logging: {driver: json-file, options: {max-size: 10m, max-file: "3"}}
    deploy:
      replicas: 4
      placement:
        constraints: [node.platform.os == linux, node.labels.zone != c, node.hostname != m1]
        preferences: [{spread: node.labels.zone}]
        max_replicas_per_node: 2
      resources:
        limits: {pids: 100}
        reservations: {generic_resources: [{discrete_resource_spec: {kind: SSD, value: 1}}]}
  once:
    image: example/once
    deploy: {restart_policy: {condition: none}}
  shown:
    image: example/shown
    command: [show, "{{.Task.Slot}}"]
  shell: {image: example/shell, tty: true, stdin_open: true}
