# A replicated job and a global job.
version: "3.9"
services:
  migrate: {image: "example/migrate:${STEP:-1}", deploy: {mode: replicated-job, replicas: 2}}
  clean: {image: example/clean, deploy: {mode: global-job, restart_policy: {condition: on-failure}}}
