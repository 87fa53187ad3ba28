"""Trains an attacked network in one process, with the node's own arithmetic and without its protocol.

- `lockstep` is the loop, and runs the attackers.
- A network turns the members' vectors into the next model: `consensus`, or the trusted server of experiments in
  `p2pnode.testbed.simulation.server`. `benchmarks.harness` has further ones.
- `sites` is what a network needs of the members that train. `tasks` gives it the node's trainers, and
  `benchmarks.quality.members` scripts.

Every vector arrives in time, and all members receive the same ones. For anything else, use the simulator.
"""
