# A swarm of three managers and three workers on a private network of this machine:
#
#   docker compose up -d --build             (or docker-compose, from 1.29 on)
#   docker compose exec m1 swarmnet node ls
#   docker compose exec m1 swarmnet network create --driver overlay my-network
#   docker compose exec m1 swarmnet service create --name web --replicas 3 --network my-network \
#       --mount source=web,target=/srv host python3 -m http.server 80 --directory /srv
#   docker compose down -v
#
# For a second swarm at the same time, set COMPOSE_PROJECT_NAME and LAB_NET. compose.api.yaml publishes the API.
#
# Workers need NET_ADMIN for VXLAN and ESP, and SYS_ADMIN to create namespaces and write their /proc/sys settings.
# Encrypted networks need the kernel modules xfrm_user and esp4 on this machine. Without them, their tasks stay
# pending, and `swarmnet service ps` shows why.

x-node: &node
  build: .
  image: swarmnet:latest
  restart: unless-stopped

x-health: &health
  interval: 2s
  timeout: 10s
  retries: 30

x-manager: &manager
  <<: *node
  command: ["swarmnet-manager"]
  healthcheck:
    <<: *health
    test: ["CMD", "python3", "-ISc", "import socket; socket.socket(socket.AF_UNIX).connect('/run/swarmnet/manager.sock')"]

x-worker: &worker
  <<: *node
  command: ["sh", "-c", "mount -o remount,bind,rw /proc/sys && exec swarmnet-worker"]
  cap_add: [NET_ADMIN, SYS_ADMIN]
  security_opt: ["apparmor:unconfined", "seccomp:unconfined"]
  healthcheck:
    <<: *health
    test: ["CMD", "python3", "-ISc", "import socket; socket.socket(socket.AF_UNIX).connect('/run/swarmnet/worker.sock')"]

services:
  m1:
    <<: *manager
    hostname: m1
    networks: {underlay: {ipv4_address: "${LAB_NET:-10.133.0}.11"}}
    volumes: ["m1:/var/lib/swarmnet", "m1-memory:/run/swarmnet"]
  m2:
    <<: *manager
    hostname: m2
    networks: {underlay: {ipv4_address: "${LAB_NET:-10.133.0}.12"}}
    volumes: ["m2:/var/lib/swarmnet", "m2-memory:/run/swarmnet"]
  m3:
    <<: *manager
    hostname: m3
    networks: {underlay: {ipv4_address: "${LAB_NET:-10.133.0}.13"}}
    volumes: ["m3:/var/lib/swarmnet", "m3-memory:/run/swarmnet"]
  w1:
    <<: *worker
    hostname: w1
    networks: {underlay: {ipv4_address: "${LAB_NET:-10.133.0}.21"}}
    volumes: ["w1:/var/lib/swarmnet", "w1-memory:/run/swarmnet"]
  w2:
    <<: *worker
    hostname: w2
    networks: {underlay: {ipv4_address: "${LAB_NET:-10.133.0}.22"}}
    volumes: ["w2:/var/lib/swarmnet", "w2-memory:/run/swarmnet"]
  w3:
    <<: *worker
    hostname: w3
    networks: {underlay: {ipv4_address: "${LAB_NET:-10.133.0}.23"}}
    volumes: ["w3:/var/lib/swarmnet", "w3-memory:/run/swarmnet"]

  # Joins the nodes into one swarm through their sockets, then exits. On real hosts, run these commands by hand.
  swarm:
    image: swarmnet:latest
    networks: [underlay]
    depends_on:
      m1: {condition: service_healthy}
      m2: {condition: service_healthy}
      m3: {condition: service_healthy}
      w1: {condition: service_healthy}
      w2: {condition: service_healthy}
      w3: {condition: service_healthy}
    volumes: ["m1-memory:/hosts/m1", "m2-memory:/hosts/m2", "m3-memory:/hosts/m3",
              "w1-memory:/hosts/w1", "w2-memory:/hosts/w2", "w3-memory:/hosts/w3"]
    command:
      - sh
      - -ec
      - |
        on() { host=$$1; shift; SWARMNET_RUN_DIR=/hosts/$$host swarmnet "$$@"; }
        is_alone() { until state=$$(on $$1 info 2>&1); do sleep 1; done; ! echo "$$state" | grep -q 'Swarm: *active'; }
        join() { if is_alone $$1; then on $$1 swarm join --token $$(on m1 swarm join-token -q $$2) ${LAB_NET:-10.133.0}.11:2378; fi; }
        if is_alone m1; then on m1 swarm init; fi
        for host in m2 m3; do join $$host manager; done
        for host in w1 w2 w3; do join $$host worker; done

  # Makes `up` wait until the swarm exists, by depending on that service.
  ready:
    image: swarmnet:latest
    network_mode: none
    depends_on:
      swarm: {condition: service_completed_successfully}
    command: ["true"]

# Fixed addresses, so that the managers find each other after a restart.
networks:
  underlay:
    internal: true
    ipam: {config: [{subnet: "${LAB_NET:-10.133.0}.0/24"}]}

# Run directories hold keys, so they are in memory.
volumes:
  m1:
  m2:
  m3:
  w1:
  w2:
  w3:
  m1-memory: &memory {driver_opts: {type: tmpfs, device: tmpfs, o: "mode=755"}}
  m2-memory: *memory
  m3-memory: *memory
  w1-memory: *memory
  w2-memory: *memory
  w3-memory: *memory
