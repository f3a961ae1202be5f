# Five nodes and a controller container for running `client`, and the demo on request. See docs/containers.md.

x-node: &node
  image: ${IMAGE_NAME:-image-cloud}
  pull_policy: never
  command: sh -c 'exec cloud-node "$$NODE" --secrets "/secrets/node-$$NODE" --listen 0.0.0.0:8001'
  healthcheck:
    test: cloud-node ready "$$NODE" --skip-images --secrets "/secrets/node-$$NODE"
    interval: 5s
    retries: 6 # on a busy host, a node may be unresponsive for several seconds
    start_period: 60s
  depends_on:
    secrets: {condition: service_completed_successfully}
  ports: # free host ports by default, so that several clusters can run; see `docker compose port`
    - "127.0.0.1::8001"
    - "127.0.0.1:${LINK_PORTS:-}:10001" # share links
  restart: unless-stopped
  stop_grace_period: 15s # must exceed jobs.finish_s
  logging: {driver: local} # rotates logs

services:
  # Generates the secrets on first start.
  secrets:
    image: ${IMAGE_NAME:-image-cloud}
    build: &build
      context: .
      target: ${IMAGE_TARGET:-built}
      args: &build-args
        IMAGE_BASE: ${IMAGE_BASE:-debian:bookworm-slim}
        IMAGE_RUST: ${IMAGE_RUST:-rust:1-bookworm}
        IMAGE_TARGET: ${IMAGE_TARGET:-built}
        PROGRAMS: ${PROGRAMS:-target/release}
    command: sh -c '[ -e /secrets/operator/ca.key ] || cloud-node init --out /secrets >/dev/null'
    volumes: [secrets:/secrets, operator:/secrets/operator]

  node-1:
    <<: *node
    environment: {NODE: 1}
    volumes: [secrets:/secrets:ro, node-1:/data]
  node-2:
    <<: *node
    environment: {NODE: 2}
    volumes: [secrets:/secrets:ro, node-2:/data]
  node-3:
    <<: *node
    environment: {NODE: 3}
    volumes: [secrets:/secrets:ro, node-3:/data]
  node-4:
    <<: *node
    environment: {NODE: 4}
    volumes: [secrets:/secrets:ro, node-4:/data]
  node-5:
    <<: *node
    environment: {NODE: 5}
    volumes: [secrets:/secrets:ro, node-5:/data]

  controller:
    image: ${IMAGE_NAME:-image-cloud}
    pull_policy: never
    command: sleep infinity
    init: true
    environment:
      CLOUD_ADMIN_TOKEN_FILE: /secrets/operator/admin.token
      CLOUD_CA: /secrets/operator/ca.pem
    working_dir: /home/cloud
    volumes: [secrets:/secrets, operator:/secrets/operator, home:/home/cloud]
    depends_on:
      secrets: {condition: service_completed_successfully}
    restart: unless-stopped

  # `docker compose run --rm --build demo [OPTIONS]`. The demo starts its own nodes, inside this container.
  demo:
    profiles: [demo] # excludes it from `docker compose up`
    image: ${IMAGE_NAME:-image-cloud}-demo
    pull_policy: never
    build:
      <<: *build
      args:
        <<: *build-args
        CARGO_OPTIONS: --profile ${DEMO_PROFILE:-dev} --bin demo
        IMAGE_TARGET: "" # skips the check for cloud-node, which the demo does not need
    entrypoint: [/opt/image-cloud/demo-entrypoint.sh]
    user: root # the entry point switches to the checkout's owner
    init: true
    working_dir: /checkout
    security_opt: ["label=disable"] # under SELinux, allows the mount without relabeling your files
    volumes: [".:/checkout"] # relative paths are the same as on the host

volumes:
  secrets:
  operator:
  home:
  node-1:
  node-2:
  node-3:
  node-4:
  node-5:
