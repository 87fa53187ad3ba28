# Four honest nodes and a Byzantine one on a private network:
#   docker compose up
# `founder` makes the genesis and the homes, once. Each home is a volume, and each node mounts only its own. A Byzantine
# node is the same image with another command. When the honest nodes have finished, `verdict` checks the evidence that one
# of them kept; Ctrl-C then ends the liar. What a node does, and afterwards what it learned:
#   docker compose exec node0 p2pnode status /home/node
#   docker compose run --rm --entrypoint cat node0 /home/node/result.json
name: p2pnode

x-confined: &confined
  image: p2pnode
  logging: {driver: json-file, options: {max-size: 10m}}
  init: true
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  tmpfs: [/tmp]
  shm_size: 1gb # a loader's workers pass their batches through it

x-node: &node
  <<: *confined
  pull_policy: never # `founder` builds it
  stop_grace_period: 60s
  environment: {OMP_NUM_THREADS: "1"} # the nodes share one machine
  networks: [members]
  depends_on:
    founder: &finished {condition: service_completed_successfully}

services:
  founder:
    <<: *confined
    build: .
    network_mode: none
    user: root # new volumes belong to root
    cap_add: [CHOWN, DAC_OVERRIDE]
    volumes: ["node0:/homes/node0", "node1:/homes/node1", "node2:/homes/node2", "node3:/homes/node3", "liar:/homes/liar"]
    healthcheck: {disable: true}
    entrypoint: ["sh", "-ec"]
    command:
      - |
        cd /homes
        if ! test -e node0/founded; then
          p2pnode init /tmp/net --f 1 $$(for name in node* liar; do echo --address $$name=$$name:7000; done)
          for name in *; do cp -r /tmp/net/$$name/. $$name; chown -R node:node $$name; done
          sync; touch node0/founded; sync
        fi
        for file in */node.toml; do
          test -z "$$ADMIN" || grep -q ^admin $$file || echo "admin = \"$$ADMIN\"" >> $$file
        done
  node0: {<<: *node, volumes: ["node0:/home/node"]}
  node1: {<<: *node, volumes: ["node1:/home/node"]}
  node2: {<<: *node, volumes: ["node2:/home/node"]}
  node3: {<<: *node, volumes: ["node3:/home/node"]}
  liar:
    <<: *node
    volumes: ["liar:/home/node"]
    command: [run, /home/node, --attack, "alie,equivocate"]
  verdict:
    <<: *confined
    pull_policy: never
    network_mode: none
    depends_on: {node0: *finished, node1: *finished, node2: *finished, node3: *finished}
    volumes: ["node0:/home/node:ro"]
    healthcheck: {disable: true}
    command: [verify-evidence, /home/node/evidence/liar.equivocated.evidence, --genesis, /home/node/genesis.json]

networks:
  members: {internal: true}

volumes: {node0: {}, node1: {}, node2: {}, node3: {}, liar: {}}
