"""Trains an attacked network in one process, with the node's own arithmetic and without its protocol.

- `lockstep` is the loop, and runs the attackers.
- A network turns the members' vectors into the next model: `consensus`, `masked` or `averaging`.
- `sites` is what a network needs of the members that train.

Every vector arrives in time, and all members receive the same ones. For anything else, use the simulator.
"""
