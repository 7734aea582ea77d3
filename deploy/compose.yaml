# Three replicas and two nameservers on one machine. From the top of the repository:
#     docker compose -f deploy/compose.yaml up --build --detach
#     docker compose -f deploy/compose.yaml run --rm cli status
# Clients run in the same network, since routes name the containers:
#     docker compose -f deploy/compose.yaml run --rm cli topic create hello
#     echo world | docker compose -f deploy/compose.yaml run --rm -T cli produce hello
# After a change, `up` recreates all containers at once, which interrupts the service. To replace
# them one at a time, see docs/operations/containers.md.
name: dledger

x-server: &server
  image: dledger
  pull_policy: never  # remove this for an image from a registry
  restart: unless-stopped
  stop_grace_period: 60s
  # Servers use Docker's hard limit of open files. `ulimits` raises it, up to the daemon's own.
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  configs: &plan
    - source: plan
      target: /etc/dledger/dledger.toml

services:
  nameserver-0:
    <<: *server
    # One service builds the image for all, because concurrent builds of one tag fail.
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    hostname: nameserver-0
    command: &nameserver
      - nameserver
      - start
      - --listen=0.0.0.0:9876
      - --data=/var/lib/dledger
    volumes: ["nameserver-0:/var/lib/dledger"]
  nameserver-1:
    <<: *server
    hostname: nameserver-1
    command: *nameserver
    volumes: ["nameserver-1:/var/lib/dledger"]
  broker-a-0:
    <<: *server
    hostname: broker-a-0
    # Which replica it is, the plan tells by the host's name.
    command: &broker [broker, start, --cluster=/etc/dledger/dledger.toml]
    volumes: ["broker-a-0:/var/lib/dledger"]
  broker-a-1:
    <<: *server
    hostname: broker-a-1
    command: *broker
    volumes: ["broker-a-1:/var/lib/dledger"]
  broker-a-2:
    <<: *server
    hostname: broker-a-2
    command: *broker
    volumes: ["broker-a-2:/var/lib/dledger"]
  cli:
    image: dledger
    pull_policy: never
    command: [--help]
    profiles: [cli]
    configs: *plan
    healthcheck: {disable: true}

configs:
  plan:
    file: compose.toml

volumes:
  nameserver-0:
  nameserver-1:
  broker-a-0:
  broker-a-1:
  broker-a-2:
