# Runs three nodes on this machine, each with its own volume:
#   echo "STARLING_SECRET=$(openssl rand -hex 32)" > deploy/.env
#   docker compose -f deploy/compose.yml up --build
# The nodes listen on ports 8701 to 8703, are reachable only from this machine, and need no token.
name: starling

x-node: &node
  image: starling
  pull_policy: never
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-settings: &settings
  STARLING_SECRET: "${STARLING_SECRET:?create a secret as shown at the top of compose.yml}"
  # A node cannot tell who is behind a published port. Remove this line if you publish one on another address than 127.0.0.1.
  STARLING_ACCESS: open
  STARLING_DIR: /data/node
  STARLING_PEER: 0.0.0.0:8901
  STARLING_GOSSIP: 0.0.0.0:9001
  STARLING_SEEDS: n1:9001,n2:9001,n3:9001

services:
  n1:
    <<: *node
    # Only one service builds the image: concurrent builds of the same tag can fail.
    build: {context: .., dockerfile: deploy/Dockerfile}
    pull_policy: build
    environment: {<<: *settings, STARLING_NAME: n1, STARLING_ADVERTISE_HOST: n1, STARLING_BOOTSTRAP: "true", STARLING_EXPECT: "3"}
    ports: ["127.0.0.1:8701:8701"]
    volumes: ["n1:/data"]
  n2:
    <<: *node
    environment: {<<: *settings, STARLING_NAME: n2, STARLING_ADVERTISE_HOST: n2}
    ports: ["127.0.0.1:8702:8701"]
    volumes: ["n2:/data"]
  n3:
    <<: *node
    environment: {<<: *settings, STARLING_NAME: n3, STARLING_ADVERTISE_HOST: n3}
    ports: ["127.0.0.1:8703:8701"]
    volumes: ["n3:/data"]

volumes: {n1: {}, n2: {}, n3: {}}
