# Written for docker-compose on one host: a stack ignores half of the keys, with a warning.
version: "3.9"
services:
  web:
    build: {context: ., args: {A: "1"}}
    image: example/web:${STEP:-1}
    container_name: web
    restart: always
    depends_on: [db]
    links: [db]
    external_links: [other]
    expose: ["80"]
    devices: ["/dev/null:/dev/null"]
    privileged: true
    security_opt: ["label:disable"]
    network_mode: bridge
    cgroup_parent: m-executor
    ipc: host
    pid: host
    domainname: example.com
    mac_address: 02:42:ac:11:65:43
    shm_size: 64M
    userns_mode: host
  db: {image: example/db, restart: "no"}
