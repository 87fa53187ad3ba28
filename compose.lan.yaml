# One machine's node of a network on a LAN; docs/start/lan.md is its manual. One machine founds the network:
#   docker compose -f compose.lan.yaml run --rm node invite /home/node --name a --address HOST:PORT --site b=HOST:PORT
# Each other machine pastes the line that this prints for it. Then every machine starts its node:
#   docker compose -f compose.lan.yaml up --detach
# A file `.env` beside this one may set ADMIN, ATTACK, FILES and GPU.
name: p2pnode-lan

services:
  node:
    image: p2pnode
    build: .
    pull_policy: never
    command: [run, /home/node, --stay, "--admin=${ADMIN:-127.0.0.1:7001}", "--attack=${ATTACK:-}"]
    restart: always # Podman starts only such containers after a reboot
    # The node has the machine's own addresses, so its dashboard listens on the real loopback. Behind a published port it
    # would listen on the container's private address, to which some engines forward the packets of any neighbour.
    network_mode: host
    volumes: ["home:/home/node", "${FILES:-./files}:/files:ro,z"]
    working_dir: /files
    devices: ["${GPU:-/dev/null}"] # the list cannot be empty, and every container has this device anyway
    environment:
      P2PNODE_JOIN_COMMAND: docker compose -f compose.lan.yaml run --rm node join --home /home/node
      P2PNODE_RUN_COMMAND: docker compose -f compose.lan.yaml up --detach
      PYTHONUNBUFFERED: "1" # a script's output reaches the log at once
    stop_grace_period: 60s
    logging: {driver: json-file, options: {max-size: 10m}}
    init: true
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    tmpfs: [/tmp]
    shm_size: 1gb # a loader's workers pass their batches through it

volumes: {home: {}}
