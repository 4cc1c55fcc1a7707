# A small multi-service application, as in tutorials.
version: "3.9"
services:
  cache:
    image: redis:alpine
    networks: [front]
    deploy:
      replicas: 1
      update_config: {parallelism: 2, delay: 10s}
      restart_policy: {condition: on-failure}
  vote:
    image: example/vote:${STEP:-1}
    ports: ["5000:80"]
    networks: [front]
    depends_on: [cache]
    deploy:
      replicas: 2
      update_config: {parallelism: 2}
      restart_policy: {condition: on-failure}
  result:
    image: example/result
    ports: ["5001:80"]
    networks: [back]
    depends_on: [db]
  db:
    image: postgres:16
    environment: {POSTGRES_USER: postgres, POSTGRES_PASSWORD: postgres}
    volumes: ["db-data:/var/lib/postgresql/data"]
    networks: [back]
    deploy: {placement: {constraints: [node.role == manager]}}
  viewer:
    image: example/viewer:stable
    ports: ["8080:8080"]
    stop_grace_period: 1m30s
    volumes: ["/var/run/docker.sock:/var/run/docker.sock"]
    deploy: {placement: {constraints: ["node.role==manager"]}}
networks:
  front:
  back:
volumes:
  db-data:
