# Container options.
version: "3.9"
services:
  tools:
    image: alpine:3
    user: "1000:1000"
    working_dir: /work
    hostname: tools
    init: true
    read_only: true
    stop_signal: SIGINT
    cap_add: [SYS_NICE, net_raw]
    cap_drop: [ALL]
    dns: [192.0.2.53, 192.0.2.54]
    dns_search: example.com
    extra_hosts: ["db:192.0.2.7", "backup:192.0.2.8"]
    entrypoint: ["sh", "-c"]
    command: ["echo $${HOME} ${STEP:-1}; exec sleep 1000"]
    volumes:
      - /var/lib/anonymous
      - {type: bind, source: /srv, target: /srv, read_only: true, bind: {propagation: rprivate}}
    healthcheck: {disable: true}
    isolation: default
