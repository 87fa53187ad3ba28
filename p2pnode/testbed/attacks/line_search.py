"""Line search for the false vector that moves the aggregate of the rule in use the farthest from the honest mean.

A receiver aggregates `AttackContext.gathered` vectors, with all false ones among them. The search computes the same
aggregate many times, and so uses shorter vectors:

- For a rule that depends on lengths and distances only, the result is exact. The h honest vectors and the line span few
  dimensions, so few coordinates preserve all inner products.
- For any other rule, it samples coordinates. The sample is the same for all colluding nodes, new in each slot, and
  scaled to preserve lengths on average.

A rule with a memory has norms that stress single coordinates. So the search runs that rule itself, on whole vectors
and with a copy of its accounts; see `rehearsal`.

Source: the line search of the published experiments of ByzantineMomentum and MoNNA. The shorter vectors are our own.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import cache
from itertools import product
from math import sqrt
from zlib import crc32

import torch
from torch import Generator, Tensor

from p2pnode.aggregation import aggregate, find
from p2pnode.aggregation.basis import Basis
from p2pnode.aggregation.gradient_sizes import Statements
from p2pnode.defence.common_model import CommonModel
from p2pnode.errors import NonFinite
from p2pnode.protocols.header import PeerId, Slot
from p2pnode.testbed.attacks.aiming.insider import Insider
from p2pnode.testbed.attacks.vector_attacks import (
    FAN_REACH,
    AttackContext,
    VectorAttack,
    fan_axes,
    fanned,
    spread,
    through_numpy,
)
from p2pnode.updates.codecs.codec import Bytes
from p2pnode.updates.payload import Claim

EVALUATIONS = 16
"""Aggregates per line search, as in MoNNA's published code."""

CONTRACTION = 0.8
"""Factor of the step once it no longer grows, as in MoNNA's published code."""

SAMPLE = 20_480
"""Sampled coordinates. The relative error of a length is about 1 % if coordinates are alike."""

FAN_WIDTHS, FAN_REACHES = (0.0, 0.5, 0.75, 1.0, 1.3), (0.75, 1.0, FAN_REACH)
"""The fans that a search tries. Wider ones pull less, whatever the rule."""

LENGTHS = tuple(2 ** (half / 2) for half in range(-2, 14))
"""The lengths of the node's own update that a search tries, in those of the median honest one: from ½ to 90."""

BLIND_FACTOR = 100.0
"""Of its own update, for a node that sees no other. A rule that clips leaves of it the longest length that passes."""

_TIE = 1.001
"""Gains within this factor are equal. If rounding chose a sign, colluders and steps would cancel each other."""

_SAFE = (1e-10, 1e10)
"""Range of the largest element in which float32 products neither vanish nor overflow."""


def rehearsal(
    common: CommonModel,
    step: int,
    honest: Mapping[PeerId, Bytes],
    colluders: Collection[PeerId],
    claim: Claim,
    stated: Callable[[], Statements | None],
    insider: Insider | None,
) -> Callable[[Tensor], Tensor] | None:
    """Returns the `AttackContext.aggregator` of a round of `consensus` with these honest updates.

    Args:
        claim: the local steps and the samples that each colluder states.
        stated: returns the gradient sizes of all these members. It is called at most once.
        insider: has the round's opinions, if the rule needs any.
    """
    stated = cache(stated)

    def aggregator(false: Tensor) -> Tensor:
        rows = zip(sorted(colluders), false.expand(len(colluders), -1), strict=True)
        sent = {**honest, **{member: common.format.encode(row.numpy(), claim) for member, row in rows}}
        valid = {member: update for member, update in sent.items() if common.format.is_valid(update)}
        return torch.from_numpy(common.preview(step, valid, stated(), insider.opinions if insider else None))

    return None if common.accounts is None else aggregator


def displacement(context: AttackContext, false: Tensor) -> float:
    """‖aggregate − honest mean‖ at the first honest receiver if all colluding nodes propose `false`, (d,).

    It is 0 if the rule refuses the vectors.
    """
    mean = context.honest.mean(dim=0)
    return float(_shift(context, context.honest, mean, false, _centre(context), context.layers).norm())


def aggregate_with(context: AttackContext, false: Tensor) -> Tensor:
    """Returns the aggregate at the first honest receiver if all colluding nodes propose `false`."""
    mean = context.honest.mean(dim=0)
    return mean + _shift(context, context.honest, mean, false, _centre(context), context.layers)


def along(context: AttackContext, direction: Tensor) -> Callable[[float], float]:
    """The function s → `displacement` of mean + s·direction, exact or estimated. `direction` is (d,)."""
    honest, mean, (short,), centre = _shortened(context, direction[None])
    return lambda factor: _displacement(context, honest, mean, torch.add(mean, short, alpha=factor), centre)


def line_search(gain: Callable[[float], float]) -> float:
    """An x ≥ 0 with a large gain(x), never below gain(0).

    Steps double from 1 on while each improves the gain. Then they shrink, and alternate around the best x.
    """
    best, most = 0.0, gain(0.0)
    at, step, growing = 0.0, 1.0, True
    for _ in range(EVALUATIONS - 1):
        at = best + step if growing else abs(at + step if at < best else at - step)
        gained = gain(at)
        growing = growing and gained > most
        if gained > most:
            best, most = at, gained
        step *= 2 if growing else CONTRACTION
    return best


def searched_a_little(context: AttackContext) -> Tensor:
    """mean − z·std per coordinate, with the strongest z of either sign."""
    mean, std = spread(context.honest)
    gain = along(context, -std)
    positive, negative = line_search(gain), -line_search(lambda z: gain(-z))
    return torch.add(mean, std, alpha=-(negative if gain(negative) > _TIE * gain(positive) else positive))


def searched_inner_product(context: AttackContext) -> Tensor:
    """−ε·mean with the strongest ε ≥ −1."""
    mean = context.honest.mean(dim=0)
    return mean * (1 - line_search(along(context, -mean)))


def searched_fan(context: AttackContext) -> Tensor:
    """The fan whose width and reach pull the aggregate back the most.

    The sides move the aggregate, too, but noise does little harm. So only the move against the honest one counts.
    """
    axes = fan_axes(context)
    honest, mean, short, centre = _shortened(context, axes)

    def pull(shape: tuple[float, float]) -> float:
        return -float(_shift(context, honest, mean, fanned(honest, short, *shape), centre) @ short[0])

    return fanned(context.honest, axes, *max(product(FAN_WIDTHS, FAN_REACHES), key=pull))[context.rank].clone()


def longest_own(context: AttackContext) -> Tensor:
    """The node's own move from the centre, at the length that takes the aggregate the farthest in its direction.

    The first of the `honest` vectors is the node's own.
    """
    assert context.own is not None
    origin = _centre(context)
    move = context.own - origin
    if (context.honest == context.own).all() or not move.any():
        return torch.add(origin, move, alpha=BLIND_FACTOR)
    context = replace(context, honest=context.honest[1:])
    move *= (context.honest - origin).norm(dim=1).median() / move.norm()
    honest, mean, (short,), centre = _shortened(context, move[None])

    def push(length: float) -> float:
        return float(_shift(context, honest, mean, torch.add(centre, short, alpha=length), centre) @ short)

    return torch.add(origin, move, alpha=max(LENGTHS, key=push))


def strongest(attacks: Sequence[VectorAttack]) -> VectorAttack:
    """The false vector of the strongest attack; the first of equals."""
    return lambda context: max([attack(context) for attack in attacks], key=lambda false: displacement(context, false))


def _shortened(context: AttackContext, directions: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """The honest vectors, their mean, the (k, d) directions and the centre, in fewer coordinates if possible."""
    if context.aggregator is not None:
        return context.honest, context.honest.mean(dim=0), directions, _centre(context)
    return (_exact if uses_distances(context.rule, _gathered(context), context.f) else _sampled)(context, directions)


def _exact(context: AttackContext, directions: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """In coordinates that preserve distances."""
    mean, h = context.honest.mean(dim=0), len(context.honest)
    # Differences from the mean: float32 products of whole models would lose them.
    parts = mean.new_empty(h + len(directions) + 2, len(mean))
    torch.sub(context.honest, mean, out=parts[:h])
    parts[h:-2], parts[-2], parts[-1] = directions, _centre(context) - mean, mean
    short = coordinates(parts)
    return short[:h] + short[-1], short[-1], short[h:-2], short[-2] + short[-1]


def _sampled(context: AttackContext, directions: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """In sampled coordinates of the rule's basis."""
    if find(context.rule).rotates:
        context, directions = context.rotated(), through_numpy(context.layers.rotate, directions)
    honest = sample(context.honest, context.slot)
    short = sample(torch.cat([directions, _centre(context)[None]]), context.slot)
    return honest, honest.mean(dim=0), short[:-1], short[-1]


def _gathered(context: AttackContext) -> int:
    return context.gathered or context.n - context.f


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
    offsets = torch.rand(SAMPLE, dtype=torch.float64, generator=generator, device="cpu")
    parts = torch.arange(SAMPLE, dtype=torch.float64, device="cpu") + offsets
    return (parts * (d / SAMPLE)).long().clamp_max(d - 1)


@cache
def uses_distances(rule: str, q: int, f: int) -> bool:
    """Whether the rule commutes with rotations, and so depends on distances only. Tested on q random vectors."""
    generator = Generator().manual_seed(0)
    vectors, turn = (torch.randn(rows, 8, dtype=torch.float64, generator=generator, device="cpu") for rows in (q, 8))
    turn = torch.linalg.qr(turn).Q
    origin = torch.zeros(8, dtype=torch.float64, device="cpu")
    turned = _aggregate(rule, vectors @ turn, f, origin)
    return torch.allclose(turned, _aggregate(rule, vectors, f, origin) @ turn, atol=1e-9)


def _displacement(context: AttackContext, honest: Tensor, mean: Tensor, false: Tensor, centre: Tensor) -> float:
    return float(_shift(context, honest, mean, false, centre).norm())


def _shift(
    context: AttackContext, honest: Tensor, mean: Tensor, false: Tensor, centre: Tensor, basis: Basis | None = None
) -> Tensor:
    """aggregate − mean, if the colluders propose one false vector, or a row each.

    Only whole vectors have a `basis`. Shortened ones are already rotated, and the rule must not rotate them again.
    """
    if not bool(false.isfinite().all()):  # receivers drop it
        return torch.zeros_like(mean)
    if context.aggregator is not None:
        return context.aggregator(false) - mean
    count = max(1, _gathered(context) - context.byzantine)
    rows = torch.arange(count, device=honest.device) % len(honest)  # known vectors replace unknown ones
    vectors = torch.cat([honest[rows], false.expand(context.byzantine, -1)])
    try:
        return _aggregate(context.rule, vectors, context.f, centre, basis or Basis((), rest=len(mean))) - mean
    except NonFinite:
        return torch.zeros_like(mean)


def _aggregate(rule: str, vectors: Tensor, f: int, centre: Tensor, basis: Basis | None = None) -> Tensor:
    """The aggregate at the receiver that proposed the first vector."""
    return aggregate(rule, vectors, f=f, own=0, centre=centre if find(rule).wants_centre else None, basis=basis)
