"""Attacks on vectors that papers use as baselines, and that solve for their own strength or remember a reference."""

from math import ceil, sqrt

import torch
from torch import Tensor

from p2pnode.testbed.attacks.line_search import aggregate_with
from p2pnode.testbed.attacks.vector_attacks import AttackContext, model_of, paper_z, random_like, spread, unit

FANG_FACTOR, FANG_LAMBDA_MIN = 2.0, 1e-5
"""The paper's b, which bounds the false values, and the λ at which its search gives up."""

ROP_LAMBDA = 0.9
"""The weight of the last aggregate in the reference of ROP. The rest is that of the honest mean."""

SPARSE_SHARE = 0.005
"""The share of the coordinates that sparse ALIE attacks hard."""

SPARSE_Z_MIN = 0.25
"""Its z in all others is at least the paper's, of 5 attackers among 25. For 1 among 5, the paper's formula gives 0."""

POISONED_WINDOW, POISONED_Z = 50, 2.326
"""After so many rounds, PoisonedFL tests whether the model has followed its signs. The test's level is 1 %."""

POISONED_DECAY, POISONED_FACTOR_MIN = 0.7, 0.5
"""If the model has not followed, the attack's factor shrinks by this decay, unless it would fall below the minimum."""


def min_max(context: AttackContext, perturbation: str) -> Tensor:
    """Returns mean + γ·p with the largest γ at which no honest vector is farther from it than two are from each other.

    The paper bisects for γ. Each honest vector gives a quadratic inequality, which this solves exactly.

    Source: Shejwalkar and Houmansadr, "Manipulating the Byzantine", NDSS 2021.
    """
    mean, way = context.honest.mean(dim=0), _perturbation(context, perturbation)
    pulls = context.honest - mean
    squares, along = _exact(pulls.square().sum(dim=1)), _exact(pulls @ way)
    room = _squared_distances(pulls).max() - squares
    return torch.add(mean, way, alpha=float((along + (along.square() + room).clamp_min(0).sqrt()).min()))


def min_sum(context: AttackContext, perturbation: str) -> Tensor:
    """As `min_max`, but its sum of squared distances from the honest vectors is at most the largest of an honest one.

    That sum grows only with the distance from the mean. So the result is as far from it as the farthest honest vector.
    """
    mean = context.honest.mean(dim=0)
    distance = float((context.honest - mean).norm(dim=1).max())
    return torch.add(mean, _perturbation(context, perturbation), alpha=distance)


def _perturbation(context: AttackContext, name: str) -> Tensor:
    """Returns the paper's direction `std`, `unit` or `sign`, with the length 1."""
    mean, std = spread(context.honest)
    move = context.move_to(mean)
    return -unit({"std": std, "unit": move, "sign": move.sign()}[name])


def fang_trimmed(context: AttackContext) -> Tensor:
    """Draws each coordinate from just beyond the honest range, on the side that opposes the honest move.

    It aims at the trimmed mean and the median. The value lies between the extreme honest one and its double or half.

    Source: Fang, Cao, Jia and Gong, "Local model poisoning attacks", USENIX Security 2020, with full knowledge.
    """
    honest = context.honest
    rises = context.move_to(honest.mean(dim=0)) > 0
    edge = torch.where(rises, honest.amin(dim=0), honest.amax(dim=0))
    far = torch.where(rises == (edge > 0), edge / FANG_FACTOR, edge * FANG_FACTOR)
    return torch.lerp(edge, far, torch.empty_like(edge).uniform_(generator=context.generator))


def fang_krum(context: AttackContext) -> Tensor:
    """Moves each coordinate by λ against the honest move, and halves λ from the paper's bound until Krum chooses it.

    The source is that of `fang_trimmed`. The colluders send equal vectors.
    """
    moves, colluders = context.move_to(context.honest), context.byzantine
    way, q = -moves.mean(dim=0).sign(), len(moves) + colluders
    nearest, between = max(1, q - context.f - 2), _squared_distances(moves - moves.mean(dim=0))
    squares, along, square = _exact(moves.square().sum(dim=1)), _exact(moves @ way), float(way.count_nonzero())
    central = between.sqrt().sort().values[:, 1 : 1 + nearest].sum(dim=1).min() / max(1, q - 2 * colluders - 1)
    factor = float(central + squares.sqrt().max()) / sqrt(len(way))
    distances = torch.zeros(q, q, dtype=torch.float64, device="cpu")
    distances[colluders:, colluders:] = between
    while FANG_LAMBDA_MIN <= factor < torch.inf:
        distances[:colluders, colluders:] = squares - 2 * factor * along + factor * factor * square
        distances[colluders:, :colluders] = distances[:colluders, colluders:].T
        if distances.sort().values[:, 1 : 1 + nearest].sum(dim=1).argmin() < colluders:
            break
        factor /= 2
    return factor * way if context.centre is None else context.centre + factor * way


class RelocatedOrthogonal:
    """ROP: repeats the last aggregate, and adds a perturbation of length z at a right angle to the training's course.

    It aims at centred clipping, whose centre is that aggregate. The attacker computes the aggregate as receivers do.

    Source: Özfatura, Özfatura, Küpçü and Gündüz, "Byzantines can also learn from history", arXiv 2208.09894.
    """

    def __init__(self, z: float) -> None:
        self._z = z
        self._last: Tensor | None = None

    def __call__(self, context: AttackContext) -> Tensor:
        mean = context.honest.mean(dim=0)
        move = context.move_to(mean)
        last = torch.zeros_like(move) if self._last is None else self._last
        course = unit(torch.lerp(move, last, ROP_LAMBDA))
        false = mean - move + last + self._z * unit(1 - course * course.sum())
        self._last = context.move_to(aggregate_with(context, false))
        return false


class SparseALittle:
    """ALIE with the factor z in a few sensitive coordinates, and with the paper's small one in all others.

    The paper finds these coordinates by pruning the network. This attacker sees only vectors, and takes those in which
    the first honest move that it sees is largest.

    Source: Özfatura, Özfatura, Küpçü and Gündüz, "Aggressive or imperceptible, or both", arXiv 2404.06230.
    """

    def __init__(self, z: float) -> None:
        self._z = z
        self._sensitive: Tensor | None = None

    def __call__(self, context: AttackContext) -> Tensor:
        mean, std = spread(context.honest)
        if self._sensitive is None:
            self._sensitive = context.move_to(mean).abs().topk(ceil(SPARSE_SHARE * len(mean))).indices
        small = torch.full_like(mean, max(SPARSE_Z_MIN, paper_z(context.n, context.f)))
        return mean - small.index_fill_(0, self._sensitive, self._z) * std


class PoisonedFL:
    """Moves each weight to the same random side in all rounds. It reads only the common model, which no mask hides.

    The sizes are those of the model's last move, less the attacker's last update at the same length. The length is
    `factor` times that of this move, so the first update is zero. The factor shrinks while the model does not follow.

    Ours differs in three ways. Its test takes the normal approximation, in place of a table for four models. That test
    leaves out the weights that have not moved. Among gradients, the honest mean stands for the model's unknown move.

    Source: Xie, Fang and Gong, "Model poisoning attacks to federated learning via multi-round consistency", CVPR 2025.
    """

    def __init__(self, factor: float) -> None:
        self._factor, self._rounds = factor, 0

    def __call__(self, context: AttackContext) -> Tensor:
        return self.move(context) + (0 if context.centre is None else context.centre)

    def move(self, context: AttackContext) -> Tensor:
        """Returns this round's false update. Call it once in each round."""
        model = model_of(context)
        if not self._rounds:
            self._signs = random_like(context.honest[0], seed=0).sign()
            self._sent = torch.zeros_like(self._signs)
            self._before = self._tested = self._sent if model is None else model.clone()
        model = self._before + context.honest.mean(dim=0) if model is None else model.clone()
        if self._rounds and self._rounds % POISONED_WINDOW == 0:
            self._adapt_factor(model - self._tested)
            self._tested = model
        moved, self._before = model - self._before, model
        sizes = unit(unit(moved) - unit(self._sent)).abs()
        self._sent = self._factor * moved.norm() * sizes * self._signs
        self._rounds += 1
        return self._sent

    def _adapt_factor(self, moved: Tensor) -> None:
        has_followed = float(moved.sign() @ self._signs) > POISONED_Z * sqrt(moved.count_nonzero())
        if not has_followed and POISONED_DECAY * self._factor >= POISONED_FACTOR_MIN:
            self._factor *= POISONED_DECAY


def _squared_distances(pulls: Tensor) -> Tensor:
    """Returns those between the rows, which must be centred so that their products keep the differences."""
    products = _exact(pulls @ pulls.T)
    return (products.diagonal()[:, None] + products.diagonal() - 2 * products).clamp_min(0)


def _exact(few: Tensor) -> Tensor:
    return few.cpu().double()
