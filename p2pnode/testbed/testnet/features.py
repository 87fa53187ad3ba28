"""Lists the modules that a fork server loads in advance, although not every node needs them."""

FEATURES = (
    "p2pnode.network.relay.server",
    "p2pnode.node.rounds.masked.resume",
    "p2pnode.node.runtime.private_run",
    "p2pnode.node.runtime.recording",
    "p2pnode.node.steps.assembly",
    "p2pnode.node.steps.resume",
    "p2pnode.training.balance",
    "p2pnode.training.datasets.read_ahead",
    "p2pnode.training.differential_privacy.sample_gradients",
    "p2pnode.training.optimizers.own_optimiser",
    "p2pnode.training.preconditioning",
)
"""The modules that a node imports only if it uses their feature. Forks share them with their server."""
