# Every network option, and aliases.
version: "3.9"
services:
  one:
    image: host
    command: sleep 1000
    networks:
      secure: {aliases: [first, "step${STEP:-1}"]}
      plain:
  two: {image: host, command: [sleep, "1000"], networks: [secure, outside], deploy: {endpoint_mode: vip}}
networks:
  secure:
    driver: overlay
    driver_opts: {encrypted: ""}
    attachable: true
    labels: [zone=a]
    ipam: {driver: default, config: [{subnet: 10.77.0.0/24}]}
  plain: {name: my-plain-network, internal: true}
  outside: {external: {name: plain}}
