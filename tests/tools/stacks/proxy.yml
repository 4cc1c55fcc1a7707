# A proxy that reads the swarm's API and publishes host-mode ports, and a service behind it.
version: "3.9"
services:
  proxy:
    image: traefik:v3.1
    command:
      - --providers.swarm=true
      - --providers.swarm.exposedbydefault=false
      - --entrypoints.web.address=:80
      - --certificatesresolvers.le.acme.email=${EMAIL?say who}
    ports:
      - {target: 80, published: 80, protocol: tcp, mode: host}
      - target: 443
        published: 443
        mode: host
    volumes:
      - /var/run/docker.sock:/var/run/docker.sock:ro
      - certificates:/certificates
    networks: [public]
    deploy:
      mode: global
      placement: {constraints: [node.role == manager, node.labels.certificates == true]}
      labels:
        - traefik.enable=true
        - "traefik.http.routers.dashboard.rule=Host(`proxy.${DOMAIN:-example.org}`)"
        - traefik.http.middlewares.auth.basicauth.users=admin:$$apr1$$abc$$def
  site:
    image: nginx:1.27
    networks: [public, default]
    deploy:
      replicas: 2
      labels: {traefik.enable: "true", traefik.http.services.site.loadbalancer.server.port: 80, step: "${STEP:-1}"}
networks:
  public: {external: true, name: front}
volumes:
  certificates: {}
