# The same on NVIDIA's GPUs:
#   docker compose -f compose.yaml -f compose.gpu.yaml up
# The nodes take the GPUs in turn, so they share one only if the machine has fewer than five. Docker cannot deal them:
# it gives the first GPU to every container that asks for one. So each container gets all, and hides the others.
x-gpu: &gpu
  deploy: {resources: {reservations: {devices: [{driver: nvidia, count: all, capabilities: [gpu]}]}}}
  entrypoint:
    - sh
    - -ec
    - |
      gpus=$$(nvidia-smi --list-gpus | grep -c ^GPU) || { echo "nvidia-smi lists no GPU in this container" >&2; exit 2; }
      CUDA_VISIBLE_DEVICES=$$((PLACE % gpus)) exec p2pnode "$$@"
    - sh

x-honest: &honest
  <<: *gpu
  command: [run, /home/node] # an entrypoint discards the image's command

services:
  node0: {<<: *honest, environment: {PLACE: "0"}}
  node1: {<<: *honest, environment: {PLACE: "1"}}
  node2: {<<: *honest, environment: {PLACE: "2"}}
  node3: {<<: *honest, environment: {PLACE: "3"}}
  liar: {<<: *gpu, environment: {PLACE: "4"}}
