# Three nodes on one machine, for development: no TLS and no users. docs/deployment.md says how to build the image.
# After the first `up`, create the cluster with `docker compose exec kv1 kv init`.
name: kv

x-node: &node
  image: localhost/kv
  pull_policy: never
  environment:
    KV_PEERS: kv1:7201,kv2:7201,kv3:7201
    KV_INSECURE: "true"
    KV_MEMORY_BYTES: "536870912"
  read_only: true
  tmpfs: ["/tmp:mode=1777"]
  cap_drop: [ALL]
  restart: unless-stopped
  stop_grace_period: 15s
  healthcheck:
    test: [CMD, kv, status, --wait, 2s]
    interval: 5s

services:
  kv1:
    <<: *node
    command: kv-server serve --peer kv1:7201
    ports: ["127.0.0.1:7101:7101"]
    volumes: ["kv1:/var/lib/kv"]
  kv2:
    <<: *node
    command: kv-server serve --peer kv2:7201
    ports: ["127.0.0.1:7102:7101"]
    volumes: ["kv2:/var/lib/kv"]
  kv3:
    <<: *node
    command: kv-server serve --peer kv3:7201
    ports: ["127.0.0.1:7103:7101"]
    volumes: ["kv3:/var/lib/kv"]

volumes:
  kv1:
  kv2:
  kv3:
