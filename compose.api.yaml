# Publishes the API of m1, m2 and m3 on this machine's 127.0.0.1:23771, 23772 and 23773:
#
#   docker compose -f compose.yaml -f compose.api.yaml up -d --build
#
# LAB_PORT_PREFIX replaces the first four digits. docs/labs.md shows how to get credentials.

# A manager would otherwise advertise its address on `api`, which has its default route.
services:
  m1:
    command: ["swarmnet-manager", "--advertise-addr", "${LAB_NET:-10.133.0}.11"]
    networks: {api: {}}
    ports: ["127.0.0.1:${LAB_PORT_PREFIX:-2377}1:2377"]
  m2:
    command: ["swarmnet-manager", "--advertise-addr", "${LAB_NET:-10.133.0}.12"]
    networks: {api: {}}
    ports: ["127.0.0.1:${LAB_PORT_PREFIX:-2377}2:2377"]
  m3:
    command: ["swarmnet-manager", "--advertise-addr", "${LAB_NET:-10.133.0}.13"]
    networks: {api: {}}
    ports: ["127.0.0.1:${LAB_PORT_PREFIX:-2377}3:2377"]

# Docker publishes no ports of an internal network. This one connects the managers to nothing but this machine.
networks:
  api:
    driver_opts:
      com.docker.network.bridge.enable_icc: "false"
      com.docker.network.bridge.enable_ip_masquerade: "false"
