"""Attacks on vectors: the false vectors that colluding Byzantine nodes propose, given honest ones of the same slot.

`honest` is always (h, d), floating, h ≥ 1. It may contain the node's own honest vector. Results are (d,), of the same
dtype and device, and never a view.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from math import isfinite, sqrt
from statistics import NormalDist
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Generator, Tensor

from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.registry import JUDGED_ROTATED, ROTATED
from p2pnode.config.recipe import Recipe
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.aiming.insider import Insider

ALIE_Z = 1.5
"""Standard deviations of a-little-is-enough, as many as in the published code of ByzantineMomentum and ByzFL.

Ours are those of the population. ByzFL's are those of a sample, and so √(h/(h−1)) times as long for h honest vectors.
"""

MIMIC_WARM_UP, MIMIC_RUN = 100, 600
"""In MoNNA's published code, mimic chooses after 100 of 600 steps. In a shorter run it waits the same share."""

FAN_REACH = 3
"""The distance of a fan from the honest mean, in those of the farthest honest vector: beyond any radius of clipping."""

DRIFT_REACH = 10
"""The length of each of a drift's two parts, in those of the longest honest move."""

type Shapes = tuple[tuple[int, ...], ...]


def shapes_of_models(exchanged: Sequence[Tensor], recipe: Recipe) -> Shapes:
    """Returns the `AttackContext.shapes` of an asynchronous recipe that exchanges these parameters."""
    return tuple(one.shape for one in exchanged) if recipe.exchanges_one_model and recipe.slices == 1 else ()


@dataclass(frozen=True, slots=True)
class AttackContext:
    """What a Byzantine node knows when it computes a false vector.

    Args:
        honest: (h, d), h ≥ 1: honest vectors of this slot, received or forecast.
        members: their origins, in the order of the rows.
        slot: of the false vector.
        n: number of members.
        f: Byzantine members that the recipe tolerates.
        byzantine: Byzantine members that there are, ≥ 1.
        rule: the aggregation rule of the receivers.
        generator: for random numbers, on the device of `honest`.
        own: (d,), the node's own honest vector; None unless the attack needs it.
        centre: (d,), the model before this step; zero for updates; None for gradients, or if unknown.
        target: row of the only receiver; None if there are several, or if its vector is unknown.
        gathered: vectors that a receiver aggregates, the false ones included; None for n−f.
        rank: the node's place among the Byzantine members, from 0.
        steps: of the whole run; None if unknown.
        are_models: whether the vectors are models, and not updates or gradients.
        slice_index: which slice of the model they are, if the recipe exchanges slices in turn.
        basis: their layers, and the basis of `rotated-trimmed-mean`; None in `consensus`.
        model: (d,), the common model to which the updates of `consensus` are added; otherwise None. Do not change it.
        gradient_sizes: returns the honest members' median gradient size of each weight, (d,), or None if they state
            none. It may itself be None.
        stepped: whether `own` is the outcome of the node's local steps, and not a gradient or an aggregate.
        shapes: those of the vectors' tensors, in their order; empty if the vectors are no whole models or updates.
        aggregator: returns the aggregate that a rule with a memory would compute in this round, if the colluders sent
            this vector, or a row each. It changes no state. It is None if the `rule` has no memory.
        insider: what the colluders know of the judges' verdicts, or None if the `rule` has no judges.
    """

    honest: Tensor
    members: tuple[int, ...]
    slot: Slot
    n: int
    f: int
    byzantine: int
    rule: str
    generator: Generator
    own: Tensor | None = None
    centre: Tensor | None = None
    target: int | None = None
    gathered: int | None = None
    rank: int = 0
    steps: int | None = None
    are_models: bool = False
    slice_index: int = 0
    basis: Basis | None = None
    model: Tensor | None = None
    gradient_sizes: Callable[[], Tensor | None] | None = None
    stepped: bool = True
    shapes: Shapes = ()
    aggregator: Callable[[Tensor], Tensor] | None = None
    insider: Insider | None = None

    def move_to(self, vectors: Tensor) -> Tensor:
        """Returns these vectors less the `centre`, so that models can be attacked as updates and gradients are."""
        return vectors if self.centre is None else vectors - self.centre

    @property
    def layers(self) -> Basis:
        """Returns the `basis`. If it is unknown, the vectors count as one tensor."""
        return self.basis or Basis((self.honest.shape[1],))

    def rotated(self) -> AttackContext:
        """Returns this context with all vectors in the `basis`, where the rotated trimmed mean is the plain one."""
        context = self._with_vectors(partial(through_numpy, self.layers.rotate))
        return replace(context, rule=self.rule.replace(JUDGED_ROTATED, ROTATED).replace(ROTATED, "trimmed-mean"))

    def part(self, place: slice) -> AttackContext:
        """Returns this context with only a slice of all vectors."""
        return replace(self._with_vectors(lambda vectors: vectors[..., place]), basis=self.layers.part(place))

    def _with_vectors(self, change: Callable[[Tensor], Tensor]) -> AttackContext:
        own, centre, model = (None if one is None else change(one) for one in (self.own, self.centre, self.model))
        return replace(self, honest=change(self.honest), own=own, centre=centre, model=model, shapes=())


def through_numpy(change: Callable[[NDArray[Any]], NDArray[Any]], vectors: Tensor) -> Tensor:
    """Applies a function of arrays to a tensor. The result has the tensor's dtype and device, and may overflow."""
    with np.errstate(all="ignore"):
        return torch.from_numpy(change(vectors.cpu().double().numpy())).to(vectors)


type VectorAttack = Callable[[AttackContext], Tensor]
"""Computes a false vector. It may remember earlier contexts; each node has its own."""


def spread(honest: Tensor) -> tuple[Tensor, Tensor]:
    """Mean and population standard deviation per coordinate."""
    mean = honest.mean(dim=0)
    return mean, (honest - mean).square_().mean(dim=0).sqrt_()  # torch.std along rows takes 25 times as long on a CPU


def a_little_is_enough(honest: Tensor, z: float) -> Tensor:
    """mean − z·std per coordinate.

    Source: Baruch, Baruch, Goldberg, arXiv 1902.06156.
    """
    mean, std = spread(honest)
    return mean - z * std


def paper_z(n: int, f: int) -> float:
    """z = Φ⁻¹((n−f−s)/(n−f)) with s = ⌊n/2+1⌋−f: the farthest point with s honest vectors beyond it.

    It is negative for f much below n/2. `ALIE_Z` where the formula has no value.

    Source: Baruch, Baruch, Goldberg, arXiv 1902.06156, algorithm 3.
    """
    supporters = n // 2 + 1 - f
    share = (n - f - supporters) / (n - f)
    return NormalDist().inv_cdf(share) if 0 < share < 1 else ALIE_Z


def inner_product_manipulation(honest: Tensor, epsilon: float) -> Tensor:
    """−ε·mean, whose inner product with the honest mean is negative.

    Source: Xie, Koyejo, Gupta, "Fall of Empires", arXiv 1903.03936.
    """
    return -epsilon * honest.mean(dim=0)


def fan(context: AttackContext, width: float) -> Tensor:
    """A vector that opposes the honest mean's move from the centre, with a random part that the other colluders cancel.

    It aims at rules that limit similar vectors together. At width 1, the b false vectors are nearly orthogonal as seen
    from the honest mean, and still pull against it like √b.
    """
    return fanned(context.honest, fan_axes(context), width, FAN_REACH)[context.rank].clone()


def fan_axes(context: AttackContext) -> Tensor:
    """(1 + b, d) unit vectors: the honest mean's move, and the side of each colluder."""
    mean = context.honest.mean(dim=0)
    generator = Generator().manual_seed(context.slot.step)
    sides = torch.randn(context.byzantine, len(mean), generator=generator, device="cpu").to(mean)
    forward = context.move_to(mean)
    return torch.stack([unit(one) for one in (forward, *(sides - sides.mean(dim=0)))])


def fanned(honest: Tensor, axes: Tensor, width: float, reach: float) -> Tensor:
    """(b, d), the vectors of all colluders. `reach` is as `FAN_REACH`."""
    mean, forward, sides = honest.mean(dim=0), axes[0], axes[1:]
    distance = reach * (honest - mean).norm(dim=1).max()
    return torch.stack([mean + distance * unit(width * sqrt(len(sides) - 1) * side - forward) for side in sides])


def drift(honest: Tensor, centre: Tensor | None) -> Tensor:
    """A far vector that opposes the honest mean's move from the centre, and always pulls in the same random direction.

    A rule can only shorten it. Its pulls add up over the steps in weights that the honest gradients hardly correct.
    """
    moves = honest if centre is None else honest - centre
    side = random_like(honest[0], seed=0)
    false: Tensor = DRIFT_REACH * moves.norm(dim=1).max() * (unit(side) - unit(moves.mean(dim=0)))
    return false if centre is None else false + centre


def unit(vector: Tensor) -> Tensor:
    """Returns the vector with the length 1. Zero stays zero."""
    length: Tensor = torch.linalg.vector_norm(vector, dim=0)  # `functional.normalize` takes twice as long.
    return vector / length.clamp_min(1e-12)


def random_like(vector: Tensor, seed: int) -> Tensor:
    """Returns normal random numbers that are the same for all colluders, and on all devices."""
    return torch.randn(len(vector), generator=Generator().manual_seed(seed), device="cpu").to(vector)


def model_of(context: AttackContext) -> Tensor | None:
    """Returns the model before this step, or None if the attacker does not know it."""
    return context.centre if context.are_models else context.model


def gaussian(honest: Tensor, generator: Generator, std: float) -> Tensor:
    """Independent N(0, std²) in each coordinate."""
    result = torch.empty_like(honest[0], memory_format=torch.contiguous_format)
    return result.normal_(0, std, generator=generator)


def constant(honest: Tensor, value: float) -> Tensor:
    """The value in each coordinate, limited to the dtype's largest finite number if it is finite."""
    if isfinite(value):
        value = min(value, torch.finfo(honest.dtype).max)
    return torch.full_like(honest[0], value, memory_format=torch.contiguous_format)


def anti_elimination(honest: Tensor, f: int, centre: Tensor | None = None) -> Tensor:
    """The negative sum of the honest vectors that elimination keeps, just short enough to be kept itself.

    Comparative elimination drops the f vectors farthest from `centre`. Of h honest and f false vectors, it always keeps
    the h−f nearest honest ones. False vectors slightly nearer than the next honest one are kept as well.

    `centre` is the round's model; without one, distances are from the origin, as for gradients.

    Source: comparative elimination, arXiv 2108.11769, and gradient elimination (CGE), arXiv 2101.12316; the attack is
    from their experiments.
    """
    if centre is not None:
        honest = honest - centre
    lengths = honest.norm(dim=1)
    order = lengths.argsort(stable=True)
    next_one = max(0, min(len(honest) - f, len(honest) - 1))
    direction = honest[order[: max(1, next_one)]].sum(dim=0)
    length = _JUST_BELOW * lengths[order[next_one]]
    result = direction.mul_(-length / direction.norm().clamp_min(torch.finfo(honest.dtype).tiny))
    return result if centre is None else result.add_(centre)


_JUST_BELOW = 0.99
"""Factor that covers rounding, and differences between the forecast and the true honest vectors."""


def dissensus(honest: Tensor, target: int | None, honest_count: int, byzantine: int, epsilon: float) -> Tensor:
    """θ_i − ε·Σ_j (θ_j−θ_i) / b for target i: b such vectors reverse ε times the effect of gossip on it.

    At ε = 1 the mean of all n is θ_i itself; above, nodes drift apart. The sum runs over all honest members, and the
    mean of the known ones replaces the unknown. Without a target, the result is that mean. b = `byzantine` ≥ 1.

    Source: He, Karimireddy, Jaggi, "Byzantine-robust decentralized learning via ClippedGossip", arXiv 2202.01545.
    """
    mean = honest.mean(dim=0)
    if target is None:
        return mean
    return torch.lerp(honest[target], mean, -epsilon * honest_count / byzantine)


class Mimic:
    """Copies the vector of one honest member, so that its data outweigh the others'.

    For `warm_up` steps it copies the first known member, and estimates z, the direction in which the honest vectors
    differ the most: one power iteration per step, averaged. Then it chooses the member with the largest |⟨x, z⟩| for
    good. While that member is unknown, it copies the first again. By default the warm-up fits the run.

    Source: Karimireddy, He, Jaggi, "Byzantine-robust learning on heterogeneous datasets via bucketing",
    arXiv 2006.09365; the choice by one step's products is that of MoNNA's published code.
    """

    def __init__(self, warm_up: int | None = None) -> None:
        self._warm_up = warm_up
        self._direction: Tensor | None = None
        self._steps = 0
        self._chosen: int | None = None

    def __call__(self, context: AttackContext) -> Tensor:
        honest, members = context.honest, context.members
        if self._chosen is None:
            self._learn(honest)
            fitting = MIMIC_WARM_UP * min(context.steps or MIMIC_RUN, MIMIC_RUN) // MIMIC_RUN
            warm_up = fitting if self._warm_up is None else self._warm_up
            if context.slot.step >= warm_up and self._direction is not None:
                self._chosen = members[int((honest @ self._direction).abs().argmax())]
        return honest[members.index(self._chosen) if self._chosen in members else 0].clone()

    def _learn(self, honest: Tensor) -> None:
        differences = honest - honest.mean(dim=0)
        z = self._direction
        found = differences[int(differences.norm(dim=1).argmax())] if z is None else (differences @ z) @ differences
        length = found.norm()
        if length > 0:
            mean = found / length if z is None else torch.lerp(z, found / length, 1 / (self._steps + 1))
            self._direction = mean / mean.norm()
            self._steps += 1


class Stale:
    """The node's own honest vector of `steps` steps ago, or its oldest one, for each exchange of the recipe.

    Later sub-rounds repeat the vector of the first.
    """

    def __init__(self, steps: int) -> None:
        self._steps = steps
        self._kept: dict[int, deque[Tensor]] = {}

    def __call__(self, context: AttackContext) -> Tensor:
        assert context.own is not None
        kept = self._kept.setdefault(context.slot.exchange, deque(maxlen=self._steps + 1))
        if context.slot.sub_round == 0:
            kept.append(context.own)
        return (kept[0] if kept else context.own).clone()


class OnMoves:
    """Runs an attack that needs the honest moves. While the model before the step is unknown, it sends the honest mean.

    Each exchange, sub-round and slice gets its own attack from `make`, so that a memory holds vectors of one kind.
    """

    def __init__(self, make: Callable[[], VectorAttack]) -> None:
        self._attacks: dict[tuple[int, int, int], VectorAttack] = defaultdict(make)

    def __call__(self, context: AttackContext) -> Tensor:
        if context.are_models and context.centre is None:
            return context.honest.mean(dim=0)
        return self._attacks[context.slot.exchange, context.slot.sub_round, context.slice_index](context)


def too_long(context: AttackContext) -> Tensor:
    """The node's own vector with one extra coordinate, which receivers must refuse."""
    assert context.own is not None
    return torch.cat([context.own, context.own[:1]])
