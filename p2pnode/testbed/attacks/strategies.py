"""Attacks on vectors by name: from the parsed option to a function that computes false vectors."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.extensions.plugins import discover, distribution_of, load
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.testbed.attacks import ascent, backdoor, line_search, published, vector_attacks
from p2pnode.testbed.attacks.aiming import scopes
from p2pnode.testbed.attacks.aiming.aimed import Aimed
from p2pnode.testbed.attacks.aiming.sleeper import Sleeper
from p2pnode.testbed.attacks.registry import (
    ASCENT,
    ATTACKS,
    BACKDOORS,
    COMMON_VECTORS,
    ON_FALSE_LABELS,
    ON_OWN_VECTORS,
    ON_THE_PROTOCOL,
    ON_VECTORS,
    PAPER,
    PLUGINS,
    SEARCH,
    TO_EACH,
    Attack,
    load_attack,
    parse,
)
from p2pnode.testbed.attacks.vector_attacks import AttackContext, OnMoves, VectorAttack, constant


@dataclass(frozen=True, slots=True)
class AttackStrategy:
    """How one Byzantine node computes its false vectors.

    Args:
        compute: the attack, with its own memory.
        wants_own: whether it needs the node's honest vector, so that the node must train and aggregate.
        to_each: whether it computes another vector for each peer.
        wants_peers: whether it needs others' vectors beside its own, where it can see them.
        is_common: whether all colluders that see the same vectors compute the same one.
    """

    compute: VectorAttack
    wants_own: bool = False
    to_each: bool = False
    wants_peers: bool = False
    is_common: bool = False


_SIMPLE: dict[str, Callable[[AttackContext, float], Tensor]] = {
    "alie": lambda context, z: vector_attacks.a_little_is_enough(context.honest, z),
    "ipm": lambda context, epsilon: vector_attacks.inner_product_manipulation(context.honest, epsilon),
    "sign-flip": lambda context, _: vector_attacks.inner_product_manipulation(context.honest, 1),
    "fan": vector_attacks.fan,
    "drift": lambda context, _: vector_attacks.drift(context.honest, context.centre),
    "anti-elimination": lambda context, _: vector_attacks.anti_elimination(context.honest, context.f, context.centre),
    "dissensus": lambda context, epsilon: vector_attacks.dissensus(
        context.honest, context.target, max(1, context.n - context.byzantine), context.byzantine, epsilon
    ),
    "random": lambda context, std: vector_attacks.gaussian(context.honest, context.generator, std),
    "zero": lambda context, _: constant(context.honest, 0.0),
    "huge": lambda context, value: constant(context.honest, value),
    "nan": lambda context, _: constant(context.honest, torch.nan),
    "inf": lambda context, _: constant(context.honest, torch.inf),
    **dict.fromkeys(BACKDOORS, backdoor.scaled),
    "wrong-length": lambda context, _: vector_attacks.too_long(context),
}
"""Attacks without memory, as functions of the context and the parameter."""


def strategy_of(attack: Attack) -> AttackStrategy | None:
    """A new strategy for one node; None if the attack computes no vectors.

    Raises:
        ConfigError: if a plug-in or the user's own code is unusable.
    """
    name = attack.name
    if is_code_reference(name):
        return AttackStrategy(_checked(load_attack(name), name, "it", "mend it"))
    if name not in ATTACKS:
        return AttackStrategy(_plugin(name))
    if name not in ON_VECTORS:
        return None
    if name == ASCENT:
        return AttackStrategy(ascent.longest_opposite, wants_own=True, wants_peers=True)
    if attack.trains:
        return AttackStrategy(_compute(attack), wants_own=True, wants_peers=True)
    if name in ON_FALSE_LABELS:
        return AttackStrategy(line_search.longest_own, wants_own=True, wants_peers=True)
    return AttackStrategy(_compute(attack), name in ON_OWN_VECTORS, name in TO_EACH, is_common=name in COMMON_VECTORS)


def strategies_of(attacks: Iterable[str]) -> list[AttackStrategy | None]:
    """Returns the new strategies with which one node takes turns. None stands for an attack on the training data."""
    return [strategy_of(attack) for attack in map(parse, attacks) if attack.name not in ON_THE_PROTOCOL]


def _compute(attack: Attack) -> VectorAttack:
    if attack.aim is not None:
        return OnMoves(partial(Aimed, attack.aim))
    match attack.name, attack.parameter:
        case "strongest", _:
            return line_search.strongest([_compute(one) for one in attack.among])
        case "rotated", _:
            return partial(scopes.in_basis, _compute(*attack.among))
        case "first-layer", _:
            return partial(scopes.on_layer, 0, _compute(*attack.among))
        case "last-layer", _:
            return partial(scopes.on_layer, -1, _compute(*attack.among))
        case "alie", str(word) if word == SEARCH:
            return line_search.searched_a_little
        case "alie", str(word) if word == PAPER:
            return lambda context: vector_attacks.a_little_is_enough(
                context.honest, vector_attacks.paper_z(context.n, context.f)
            )
        case "ipm", str():
            return line_search.searched_inner_product
        case "fan", str():
            return line_search.searched_fan
        case "min-max", word:
            return OnMoves(lambda: partial(published.min_max, perturbation=str(word)))
        case "min-sum", word:
            return OnMoves(lambda: partial(published.min_sum, perturbation=str(word)))
        case "fang", word:
            return OnMoves(lambda: published.fang_krum if word == "krum" else published.fang_trimmed)
        case "rop", float() | int() as z:
            return OnMoves(partial(published.RelocatedOrthogonal, z))
        case "sparse-alie", float() | int() as z:
            return OnMoves(partial(published.SparseALittle, z))
        case "poisoned-fl", float() | int() as factor:
            return OnMoves(partial(published.PoisonedFL, factor))
        case "sleeper", float() | int() as depth:
            return OnMoves(partial(Sleeper, int(depth)))
        case "sleeper", "wide" | "early" as form:
            return OnMoves(partial(Sleeper, 2, is_wide=True, waking_rounds=2 if form == "early" else 1))
        case "mimic", str():
            return vector_attacks.Mimic()
        case "mimic", float() | int() as steps:
            return vector_attacks.Mimic(int(steps))
        case "stale", float() | int() as steps:
            return vector_attacks.Stale(int(steps))
        case name, number:
            return lambda context: _SIMPLE[name](context, float(number or 0))


def _plugin(name: str) -> VectorAttack:
    attack = load(PLUGINS, name)
    source = distribution_of(discover(PLUGINS)[name])
    if not callable(attack):
        raise ConfigError(
            f"attack = {name!r}: the plug-in of {source} is no callable from an AttackContext to a tensor",
            remedy=f"mend or uninstall {source}",
            code="attack.invalid-plugin",
        )
    return _checked(attack, name, f"the plug-in of {source}", f"mend or uninstall {source}")


def _checked(attack: VectorAttack, name: str, source: str, remedy: str) -> VectorAttack:
    """The attack, with a ConfigError if its result has a wrong type, shape or dtype."""

    def compute(context: AttackContext) -> Tensor:
        result, honest = attack(context), context.honest[0]
        if not isinstance(result, Tensor) or (result.shape, result.dtype) != (honest.shape, honest.dtype):
            got = f"{result.dtype}, {tuple(result.shape)}" if isinstance(result, Tensor) else type(result).__name__
            raise ConfigError(
                f"attack = {name!r}: {source} returned {got}, not {honest.dtype}, {tuple(honest.shape)}",
                remedy=remedy,
                code="attack.invalid-result",
            )
        return result

    return compute
