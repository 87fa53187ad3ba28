# One machine's node of a network on a LAN. `scripts/lan` runs these commands for you; docs/start/lan.md is its manual.
# One machine founds the network:
#   docker compose -f compose.lan.yaml run --rm node invite /home/node --name a --address HOST:PORT --site b=HOST:PORT
# Each other machine pastes the line that this prints for it. Then every machine starts its node:
#   docker compose -f compose.lan.yaml up --detach
# After a change of the clone or of files/requirements.txt, add --build to either command.
# A file `.env` beside this one may set the variables below.
name: p2pnode-lan

services:
  node:
    image: p2pnode
    build:
      context: .
      args: {PIP_EXTRA_INDEX_URL: "${P2PNODE_TORCH_INDEX:-}"}
      labels: {p2pnode.source: "${P2PNODE_SOURCE:-}"} # by which `scripts/lan` recognizes an outdated image
    pull_policy: never
    command:
      - run
      - /home/node
      - --stay
      - --admin=${P2PNODE_ADMIN:-127.0.0.1:7001}
      - --attack=${P2PNODE_ATTACK:-}
    restart: always # Podman starts only such containers after a reboot
    user: ${P2PNODE_USER:-10001:10001} # `scripts/lan` hands the home to this user
    group_add: ["${P2PNODE_GROUP:-10001}"] # the list cannot be empty, and this is the image's own group
    # The node has the machine's own addresses, so its dashboard listens on the real loopback. Behind a published port it
    # would listen on the container's private address, to which some engines forward the packets of any neighbour.
    network_mode: host
    volumes:
      - home:/home/node
      - {type: bind, source: "${P2PNODE_FILES:-./files}", target: /files, bind: {selinux: z, create_host_path: true}}
    working_dir: /files
    devices: ["${P2PNODE_GPU:-/dev/null}"] # the list cannot be empty, and every container has this device anyway
    environment:
      P2PNODE_ATTACK: ${P2PNODE_ATTACK:-} # so that it does not pass into the next network
      # `scripts/lan` sets these three, so that the remedies in messages fit a container.
      P2PNODE_INSTALL_REMEDY: ${P2PNODE_INSTALL_REMEDY:-add its package to files/requirements.txt, and repeat the command with --build after `run`}
      P2PNODE_JOIN_COMMAND: ${P2PNODE_JOIN_COMMAND:-docker compose -f compose.lan.yaml run --rm node join --home /home/node}
      P2PNODE_RUN_COMMAND: ${P2PNODE_RUN_COMMAND:-docker compose -f compose.lan.yaml up --detach}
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
