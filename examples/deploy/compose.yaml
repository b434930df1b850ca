# Runs three nodes on one machine, for trying tauraft out. To survive the loss of a machine, run each node on a separate
# machine. Both members.key and .env contain the secret key, so keep them out of version control.
#
#   tauraft key new members.key
#   install -m 0600 /dev/null .env && echo "TAURAFT_ENCRYPTION_KEY=$(cat members.key)" > .env
#   docker compose up --build
#   docker compose exec node1 tauraft -n /raft/app status
#   curl http://127.0.0.1:8081/readyz
#
# To sign in to the console, open the link that this command prints, with the port 8081 instead of 8080:
#
#   docker compose exec node1 tauraft -n /raft/app console
#
# To upgrade, replace one node at a time. Before each one, wait until the cluster can spare it:
#
#   docker compose build
#   for node in node1 node2 node3; do
#     docker compose exec $node tauraft -n /raft/app can-stop --wait 300 --reserve || break
#     docker compose up --detach --no-deps $node
#   done

x-node: &node
  # There is no `image:`, because Compose would first try to pull that name from a registry.
  build: {context: ../.., dockerfile: examples/deploy/Dockerfile}
  # Without a limit, each node would size its quota as if it had the whole machine.
  mem_limit: 512m
  # The console and the JSON API need --http-behind-proxy. It is safe only because the ports below are published on
  # 127.0.0.1. Put a proxy with TLS in front of them before you publish them on another address.
  command: >-
    up /raft/app --listen 0.0.0.0:4001 --peer node1:4001 --peer node2:4001 --peer node3:4001 --expect 3
    --http 0.0.0.0:8080 --http-behind-proxy
  environment:
    TAURAFT_ENCRYPTION_KEY: ${TAURAFT_ENCRYPTION_KEY:?see the first lines of this file}
  restart: unless-stopped
  # A stop can take longer than Docker's default of 10 s. With a backup_url, allow 45 s (docs/operations/deployment.md).
  stop_grace_period: 30s
  healthcheck:
    test: [CMD, /opt/tauraft/bin/python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:8080/readyz', timeout=5)"]
    interval: 10s
    start_period: 60s

services:
  node1:
    <<: *node
    volumes: ["node1:/data"]
    ports: ["127.0.0.1:8081:8080"]
  node2:
    <<: *node
    volumes: ["node2:/data"]
    ports: ["127.0.0.1:8082:8080"]
  node3:
    <<: *node
    volumes: ["node3:/data"]
    ports: ["127.0.0.1:8083:8080"]

volumes:
  node1:
  node2:
  node3:
