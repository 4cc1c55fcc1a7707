# PostgreSQL on the host with the label db=$STACK, and a front end on the other hosts that adds a row for each request.
version: "3.8"
services:
  db:
    image: localhost:5999/app:1
    command: [sh, /database]
    user: postgres
    stop_signal: SIGINT
    secrets: [password]
    networks: [back]
    volumes: ["data:/var/lib/postgresql/data"]
    deploy:
      placement:
        constraints: ["node.labels.db == ${STACK}"]
  web:
    image: localhost:5999/app:1
    command: [busybox, httpd, -f, -h, /www]
    stop_signal: SIGKILL
    secrets: [password]
    configs: [{source: note, target: /note}]
    networks: [back]
    ports: ["${PORT}:80"]
    deploy:
      replicas: 2
      placement:
        constraints: ["node.labels.db != ${STACK}"]
networks:
  back:
    driver_opts: {encrypted: ""}
    attachable: true
volumes:
  data:
secrets:
  password: {external: true, name: "${STACK}_password"}
configs:
  note: {external: true, name: "${STACK}_note"}
