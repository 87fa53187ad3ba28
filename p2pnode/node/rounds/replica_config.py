"""Describes what a `LearningReplica` is built from, in a real node and in a simulated one."""

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Self

from p2pnode.config.genesis import Genesis, Training
from p2pnode.config.recipe import Recipe
from p2pnode.node.rounds.scores.scoreboard import Scoreboard
from p2pnode.protocols.header import PeerId
from p2pnode.storage.checkpoint import Checkpoint
from p2pnode.storage.cold_vectors import Allocate, in_memory
from p2pnode.training.extra_round import ExtraRound

if TYPE_CHECKING:
    from p2pnode.node.rounds.masked.updates import MaskedUpdates
    from p2pnode.node.rounds.newton.run import NewtonRun
    from p2pnode.training.gradient_weighting.tensor_sizes import TensorSizes
    from p2pnode.training.gradient_weighting.weighting import Weighting


@dataclass(frozen=True, slots=True)
class RoundTerms:
    """The settings on which all members agree.

    Args:
        network: the network's hash.
        first_step: the step with which the network begins.
        left_out: the member that has no effect on the model, whatever it sends; None if all members count.
        names: the members' names, in the order of their indices.
        is_upgrade: whether the network replaces an outdated one.
    """

    recipe: Recipe
    training: Training
    f: int
    network: bytes = b""
    first_step: int = 0
    left_out: PeerId | None = None
    names: tuple[str, ...] = ()
    is_upgrade: bool = False

    @classmethod
    def of(cls, genesis: Genesis) -> Self:
        recipe, left_out = genesis.resolved_recipe, genesis.left_out_index
        names = tuple(member.name for member in genesis.members)
        first_step, is_upgrade = genesis.first_step, genesis.is_upgrade
        return cls(recipe, genesis.training, genesis.f, genesis.network, first_step, left_out, names, is_upgrade)


@dataclass(frozen=True, slots=True)
class SiteOptions:
    """The settings in which members may differ, and the functions by which this one stores and reports.

    Args:
        me: this member's index.
        local_steps: this member's own limit, if it takes fewer than the recipe.
        log_bytes: as in `Plan`; by default its `default_log_bytes`.
        start_wait_s, first_wait_s: as in `Plan`.
        store: makes a checkpoint durable. Its arrays are valid during the call only.
        discarded: receives the step and the reason if the local steps gave no finite update. The node then abstains.
        allocate: makes the vectors that are read only once a round.
        timed: surrounds the making of an update, or of the payload of an extra round.
        secret: the key of this member's judge; see `p2pnode.defence.stages.fold`. No peer may know it.
    """

    me: PeerId
    local_steps: int | None = None
    log_bytes: int | None = None
    start_wait_s: float = 0.0
    first_wait_s: float = 0.0
    store: Callable[[Checkpoint], None] = lambda _: None
    discarded: Callable[[int, str], None] = lambda _step, _why: None
    allocate: Allocate = in_memory
    timed: Callable[[], AbstractContextManager[object]] = nullcontext
    secret: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class Features:
    """The parts of a node that its sections share with other code. Each is None if the network does without it.

    Args:
        opening, closing: the node's part in the rounds before and after the training.
        scores: measures the common model, and keeps the sites' scores.
        masked: masks the node's updates for secure aggregation.
        weighting: weighs the node's updates by gradient sizes.
        newton: fits a table's linear model in place of the learner.
        tensor_sizes: states the sizes that choose the norm of the masks' bound.
    """

    opening: ExtraRound | None = None
    closing: ExtraRound | None = None
    scores: Scoreboard | None = None
    masked: MaskedUpdates | None = None
    weighting: Weighting | None = None
    newton: NewtonRun | None = None
    tensor_sizes: TensorSizes | None = None


@dataclass(frozen=True, slots=True)
class ReplicaConfig:
    """Everything that a replica needs beside its learner."""

    terms: RoundTerms
    site: SiteOptions
    features: Features = Features()
