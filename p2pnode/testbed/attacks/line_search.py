"""Line search for the false vector that moves the aggregate of the rule in use the farthest from the honest mean.

A receiver aggregates n−f vectors, or all in `consensus`, with all false ones among them. The search computes the same
aggregate many times, and so uses shorter vectors:

- For a rule that depends on lengths and distances only, the result is exact. The h honest vectors and the line span few
  dimensions, so few coordinates preserve all inner products.
- For any other rule, it samples coordinates. The sample is the same for all colluding nodes, new in each slot, and
  scaled to preserve lengths on average.

Source: the line search of the published experiments of ByzantineMomentum and MoNNA. The shorter vectors are our own.
"""

from collections.abc import Callable, Sequence
from functools import cache
from math import sqrt
from zlib import crc32

import torch
from torch import Generator, Tensor

from p2pnode.aggregation import aggregate, find
from p2pnode.errors import NonFinite
from p2pnode.protocols.header import Slot
from p2pnode.testbed.attacks.vector_attacks import AttackContext, VectorAttack, spread

EVALUATIONS = 16
"""Aggregates per line search, as in MoNNA's published code."""

CONTRACTION = 0.8
"""Factor of the step once it no longer grows, as in MoNNA's published code."""

SAMPLE = 20_480
"""Sampled coordinates. The relative error of a length is about 1 % if coordinates are alike."""

_SAFE = (1e-10, 1e10)
"""Range of the largest element in which float32 products neither vanish nor overflow."""


def displacement(context: AttackContext, false: Tensor) -> float:
    """‖aggregate − honest mean‖ at the first honest receiver if all colluding nodes propose `false`, (d,).

    It is 0 if the rule refuses the vectors.
    """
    return _displacement(context, context.honest, context.honest.mean(dim=0), false, _centre(context))


def along(context: AttackContext, direction: Tensor) -> Callable[[float], float]:
    """The function s → `displacement` of mean + s·direction, exact or estimated. `direction` is (d,)."""
    exact = uses_distances(context.rule, _gathered(context), context.f)
    honest, mean, short, centre = (_exact if exact else _sampled)(context, direction)
    return lambda factor: _displacement(context, honest, mean, torch.add(mean, short, alpha=factor), centre)


def line_search(gain: Callable[[float], float], evaluations: int = EVALUATIONS) -> float:
    """An x ≥ 0 with a large gain(x), never below gain(0).

    Steps double from 1 on while each improves the gain. Then they shrink, and alternate around the best x.
    """
    best, most = 0.0, gain(0.0)
    at, step, growing = 0.0, 1.0, True
    for _ in range(evaluations - 1):
        at = best + step if growing else abs(at + step if at < best else at - step)
        gained = gain(at)
        growing = growing and gained > most
        if gained > most:
            best, most = at, gained
        step *= 2 if growing else CONTRACTION
    return best


def searched_a_little(context: AttackContext) -> Tensor:
    """mean − z·std per coordinate, with the strongest z ≥ 0."""
    mean, std = spread(context.honest)
    return torch.add(mean, std, alpha=-line_search(along(context, -std)))


def searched_inner_product(context: AttackContext) -> Tensor:
    """−ε·mean with the strongest ε ≥ −1."""
    mean = context.honest.mean(dim=0)
    return mean * (1 - line_search(along(context, -mean)))


def strongest(attacks: Sequence[VectorAttack]) -> VectorAttack:
    """The false vector of the strongest attack; the first of equals."""
    return lambda context: max([attack(context) for attack in attacks], key=lambda false: displacement(context, false))


def _exact(context: AttackContext, direction: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """The honest vectors, their mean, the direction and the centre, in few coordinates that preserve distances."""
    mean = context.honest.mean(dim=0)
    # Differences from the mean: float32 products of whole models would lose them.
    parts = mean.new_empty(len(context.honest) + 3, len(mean))
    torch.sub(context.honest, mean, out=parts[:-3])
    parts[-3], parts[-2], parts[-1] = direction, _centre(context) - mean, mean
    *differences, along, from_mean, middle = coordinates(parts)
    return torch.stack(differences) + middle, middle, along, from_mean + middle


def _sampled(context: AttackContext, direction: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """The same four in sampled coordinates."""
    honest = sample(context.honest, context.slot)
    along, centre = sample(torch.stack([direction, _centre(context)]), context.slot)
    return honest, honest.mean(dim=0), along, centre


def _gathered(context: AttackContext) -> int:
    return max(context.gathered or 0, context.n - context.f)


def _centre(context: AttackContext) -> Tensor:
    return torch.zeros_like(context.honest[0]) if context.centre is None else context.centre


def coordinates(vectors: Tensor) -> Tensor:
    """(k, d) → (k, k) with the same inner products and dtype; NaN if an element is not finite. It never overflows."""
    size = max(torch.finfo(vectors.dtype).tiny, *(abs(float(end)) for end in torch.aminmax(vectors)))
    if _SAFE[0] < size < _SAFE[1]:  # avoids a scaled copy of all vectors
        size = 1.0
    unit = vectors if size == 1 else vectors / size
    products = unit @ unit.T
    if not products.isfinite().all():
        return torch.full_like(products, torch.nan)
    values, axes = torch.linalg.eigh(products.double())
    short: Tensor = axes * values.clamp_min(0).sqrt() * size
    return short.to(vectors.dtype)


def sample(vectors: Tensor, slot: Slot) -> Tensor:
    """(k, d) → (k, at most `SAMPLE`), with the same lengths on average."""
    d = vectors.shape[1]
    if d <= SAMPLE:
        return vectors
    return vectors.index_select(1, _strata(d, slot).to(vectors.device)) * sqrt(d / SAMPLE)


def _strata(d: int, slot: Slot) -> Tensor:
    """One random coordinate from each of `SAMPLE` equal parts, so that every layer of the model is represented."""
    generator = Generator().manual_seed(crc32(slot.slot_key.encode()))
    offsets = torch.rand(SAMPLE, dtype=torch.float64, generator=generator)
    parts = torch.arange(SAMPLE, dtype=torch.float64) + offsets
    return (parts * (d / SAMPLE)).long().clamp_max(d - 1)


@cache
def uses_distances(rule: str, q: int, f: int) -> bool:
    """Whether the rule commutes with rotations, and so depends on distances only. Tested on q random vectors."""
    generator = Generator().manual_seed(0)
    vectors, turn = (torch.randn(rows, 8, dtype=torch.float64, generator=generator) for rows in (q, 8))
    turn = torch.linalg.qr(turn).Q
    origin = torch.zeros(8, dtype=torch.float64)
    turned = _aggregate(rule, vectors @ turn, f, origin)
    return torch.allclose(turned, _aggregate(rule, vectors, f, origin) @ turn, atol=1e-9)


def _displacement(context: AttackContext, honest: Tensor, mean: Tensor, false: Tensor, centre: Tensor) -> float:
    if not bool(false.isfinite().all()):  # receivers drop it
        return 0.0
    count = max(1, _gathered(context) - context.byzantine)
    rows = torch.arange(count, device=honest.device) % len(honest)  # known vectors replace unknown ones
    vectors = torch.cat([honest[rows], false.expand(context.byzantine, -1)])
    try:
        return float((_aggregate(context.rule, vectors, context.f, centre) - mean).norm())
    except NonFinite:
        return 0.0


def _aggregate(rule: str, vectors: Tensor, f: int, centre: Tensor) -> Tensor:
    """The aggregate at the receiver that proposed the first vector."""
    return aggregate(rule, vectors, f=f, own=0, centre=centre if find(rule).wants_centre else None)
