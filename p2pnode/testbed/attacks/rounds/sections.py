"""Finds the sections of a payload that an attack falsifies, in real and in simulated nodes."""

from p2pnode.node.rounds.learning import LearningReplica
from p2pnode.node.rounds.newton.run import NewtonRun
from p2pnode.node.rounds.replica import Payload, Replica
from p2pnode.node.rounds.round_worker import RoundWorker
from p2pnode.protocols.header import Slot


def learning_replica(replica: Replica) -> LearningReplica | None:
    """Returns the replica that has the node's sections, or None if the node's rounds train nothing."""
    if isinstance(replica, RoundWorker):
        return replica.replica
    return replica if isinstance(replica, LearningReplica) else None


def newton_run(replica: Replica) -> NewtonRun | None:
    """Returns the node's part in Newton's method, or None if the network trains otherwise."""
    learning = learning_replica(replica)
    return None if learning is None else learning.config.features.newton


def section_of(replica: Replica, name: str, slot: Slot, payload: Payload) -> Payload:
    """Returns a view of a section's bytes in a whole payload. It is empty if the round lacks that section."""
    learning = learning_replica(replica)
    return payload[:0] if learning is None else learning.layout.part(name, slot, payload)
