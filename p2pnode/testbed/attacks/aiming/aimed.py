"""Computes the attack `aimed`, which mixes the directions that an attacker can know. `Aim` describes them."""

import math
from dataclasses import replace

import torch
from torch import Tensor

from p2pnode.testbed.attacks.aiming.aims import BOTH, CLIMB, GEOMETRIC, LASTING, MISLABEL, TURN, Aim
from p2pnode.testbed.attacks.aiming.evasion import Disguise
from p2pnode.testbed.attacks.aiming.hidden_layers import hidden_layers, killing_pull
from p2pnode.testbed.attacks.aiming.variation import HonestVariation
from p2pnode.testbed.attacks.line_search import BLIND_FACTOR
from p2pnode.testbed.attacks.published import PoisonedFL
from p2pnode.testbed.attacks.vector_attacks import AttackContext, model_of, random_like, spread, unit

_DECAY = 0.9

_BAITED = 0.5
"""A bait has worked while an honest member keeps less than this share of its weight."""

_RIVAL_ROUNDS, _RIVAL_DECAY = 30, 0.5

_FIRST_REACH, _REACH_MIN, _ADAPTATION = 0.7, 0.02, 0.4
"""An attacker that adapts multiplies its reach in each round by exp(_ADAPTATION · (its factor − its share))."""

_TARGET_SIZE_MIN = 0.1
"""The weights of the target have at least this root mean square, since a model may begin at zero."""


class Aimed:
    """Attacks one exchange of a recipe. It remembers the honest moves of the earlier rounds.

    An attacker that sees no honest differences, as under masks, takes the sizes of its own move for them. One that
    trains cannot do so. It then pulls from far away, rests at zero, and takes the last move of the common model for the
    honest one.
    """

    def __init__(self, aim: Aim) -> None:
        self._aim = aim
        self._past: dict[str, Tensor] = {}
        self._poisoned = PoisonedFL(factor=1)
        self._disguise = Disguise(aim)
        self._variation = HonestVariation(aim.white)
        self._adapted_reach = _FIRST_REACH
        self._rounds = 0

    def __call__(self, context: AttackContext) -> Tensor:
        if not self._aim.trained:
            return self._false_vector(context, None, *honest_move_and_radius(context))
        assert context.own is not None
        own = context.move_to(context.own)
        # Without local steps, the node has an honest gradient, whose opposite is the way up.
        is_harmful = self._aim.goal == MISLABEL or (self._aim.goal == CLIMB and context.stepped)
        trained = own if is_harmful else -own
        if not are_equal(context.honest):
            context = replace(context, honest=context.honest[1:])  # The first vector is the node's own.
        elif context.centre is not None and (context.stepped or not context.are_models):
            # The own vector is an attack, or masks hide the others. In a step's later exchanges, it stands for them.
            blind = replace(context, honest=context.centre[None])
            return self._false_vector(blind, trained, self._last_common_move(context), BLIND_FACTOR * own.norm())
        return self._false_vector(context, trained, *honest_move_and_radius(context))

    def _last_common_move(self, context: AttackContext) -> Tensor:
        """Returns how the common model has moved since the last call, which masks do not hide. It is zero at first."""
        model = _model_or_zeros(context).clone()
        before, self._past["model"] = self._past.get("model", model), model
        return model - before

    def _false_vector(self, context: AttackContext, trained: Tensor | None, move: Tensor, radius: Tensor) -> Tensor:
        aim, step = self._aim, context.slot.step
        mean = context.honest.mean(dim=0)
        forward, pull = unit(move), torch.zeros_like(mean)
        for name in GEOMETRIC[1:]:
            if (weight := getattr(aim, name)) and (way := self._direction(name, context, move)) is not None:
                pull.add_(_at_right_angle(way, forward), alpha=weight)
        if trained is not None:
            if aim.steady:
                trained = self._past["trained"] = unit(trained) + aim.steady * self._past.get("trained", 0)
            pull.add_(unit(trained), alpha=aim.trained)
        for name in LASTING:
            if weight := getattr(aim, name):
                pull.add_(unit(self._lasting_direction(name, context)), alpha=weight)
        if aim.kill and (layers := hidden_layers(context.shapes)) and (model := model_of(context)) is not None:
            pull.add_(unit(killing_pull(layers[0], model, context.move_to(context.honest))), alpha=aim.kill)
        if aim.rival:
            pull.add_(unit(self._pull_of_rival(context)), alpha=aim.rival)
        pull = self._with_model(context, pull)
        if aim.flat:
            sizes = self._gradient_sizes(context, move if trained is None else trained)
            pull = pull.norm() * unit(pull / (1 + aim.flat * sizes.square()))
        if aim.quiet:
            squares = unit(move + self._recent_moves(context)).square() * len(move)
            pull = pull.norm() * unit(pull / (1 + aim.quiet * squares))
        if aim.white:
            pull = pull.norm() * unit(self._variation.filtered(pull, context.move_to(context.honest), context.shapes))
        if aim.even:
            pull = pull.norm() * unit(pull.sign() * pull.abs() ** (1 - aim.even))
        if aim.aside:
            momentum = _at_right_angle(self._past.get("momentum", torch.zeros_like(move)), forward)
            pull -= aim.aside * (forward * (pull @ forward) + momentum * (pull @ momentum))
        self._remember(move)
        sign = -1 if aim.period and step // aim.period % 2 else 1
        way, reach = self._evading(context, unit(aim.mean * forward + sign * pull))
        first = round(aim.start * ((context.steps or 1) - 1))
        if step < first and aim.bait:
            if context.insider is None or context.insider.lowest_honest_factor >= _BAITED:
                site = self._direction("site", context, move)
                return mean if site is None else mean + aim.bait * site
        elif step < first or (step - first) % (aim.burst + aim.pause) >= aim.burst:
            return mean
        false: Tensor = mean + reach * radius * way
        return false

    def _with_model(self, context: AttackContext, pull: Tensor) -> Tensor:
        """Adds and removes the parts along the model's weights, and along the way that the model has come."""
        aim = self._aim
        if not (aim.grow or aim.level or aim.way or aim.across):
            return pull
        model = _model_or_zeros(context)
        behind = self._past.get("mean model", model)
        behind = self._past["mean model"] = behind.lerp(model, 1 / min(1 + self._rounds, 1 + aim.span))
        self._rounds += 1
        weights, way = unit(model), unit(model - behind)
        pull = pull + aim.grow * weights + aim.way * way
        pull -= aim.level * (pull @ weights) * weights
        return pull - aim.across * (pull @ way) * way

    def _evading(self, context: AttackContext, way: Tensor) -> tuple[Tensor, float]:
        """Returns the direction and the reach of the pull, after the attacker has reacted to the judges."""
        aim, insider = self._aim, context.insider
        if insider is not None and aim.probe:
            way = self._disguise.disguised(way, insider, context)
        if insider is None or not aim.share:
            return way, aim.reach
        reach = self._adapted_reach * math.exp(_ADAPTATION * (insider.own_factor - aim.share))
        self._adapted_reach = min(max(reach, _REACH_MIN), aim.reach)
        if not context.are_models or aim.steer not in (TURN, BOTH):
            return way, self._adapted_reach
        model = _model_or_zeros(context)
        along = unit(model - self._past.setdefault("first model", model.clone()))
        way = unit(way - (1 - self._adapted_reach / aim.reach) * (way @ along).clamp(min=0) * along)
        return way, aim.reach if aim.steer == TURN else self._adapted_reach

    def _pull_of_rival(self, context: AttackContext) -> Tensor:
        """The rival is a place among the honest vectors, so it changes if one before it is missing."""
        pulls = context.honest - context.honest.mean(dim=0)
        if self._aim.opponent is not None:
            self._past["rival"] = torch.tensor(self._aim.opponent, device=pulls.device)
        elif "rival" not in self._past or context.slot.step <= _RIVAL_ROUNDS:
            self._past["rival"] = pulls.norm(dim=1).argmax()
        pull = pulls[self._past["rival"].clamp(max=len(pulls) - 1)]
        self._past["of rival"] = pull + _RIVAL_DECAY * self._past.get("of rival", 0)
        return self._past["of rival"]

    def _recent_moves(self, context: AttackContext) -> Tensor:
        """Returns the sum of the model's moves, each of which counts half as much as the next one."""
        model = _model_or_zeros(context)
        behind = self._past.get("behind", model)
        self._past["behind"] = (behind + model) / 2
        return model - behind

    def _lasting_direction(self, name: str, context: AttackContext) -> Tensor:
        like = context.honest[0]
        match name:
            case "target":
                return self._way_to_target(context)
            case "signs":
                return self._poisoned.move(context)
            case "constant":
                return torch.ones_like(like)
        if "wave" not in self._past:
            places = torch.arange(len(like), device="cpu") % self._aim.wavelength
            self._past["wave"] = (math.tau / self._aim.wavelength * places).cos().to(like)
        return self._past["wave"]

    def _way_to_target(self, context: AttackContext) -> Tensor:
        """The target is as large as the first model that the attacker sees. Among gradients, the way never changes."""
        model = _model_or_zeros(context)
        if "target" not in self._past:
            size = model.square().mean().sqrt().clamp(min=_TARGET_SIZE_MIN)
            self._past["target"] = size * random_like(model, seed=-1)
        return self._past["target"] - model

    def _gradient_sizes(self, context: AttackContext, move: Tensor) -> Tensor:
        """Returns the stated sizes, whose mean is about 1. If nobody states any, the sizes of such moves serve."""
        if context.gradient_sizes is not None and (stated := context.gradient_sizes()) is not None:
            return stated
        squares = self._past["squares"] = unit(move).square() + _DECAY * self._past.get("squares", 0)
        return (squares.sqrt() / squares.sqrt().mean()).nan_to_num()

    def _direction(self, name: str, context: AttackContext, move: Tensor) -> Tensor | None:
        """Returns a direction of any length, or None if the attacker does not know it yet."""
        honest = context.honest
        match name:
            case "spread":
                return move.abs() if are_equal(honest) else spread(honest)[1]
            case "site":
                pulls = honest - honest.mean(dim=0)
                return None if are_equal(honest) else pulls[pulls.norm(dim=1).argmax()]
            case "large":
                return move * (move.abs() > move.abs().kthvalue(max(1, 9 * len(move) // 10)).values)
            case "side":
                return random_like(move, seed=0)
            case "noise":
                return random_like(move, seed=1 + context.slot.step * context.n + context.rank)
        return self._past.get(name)

    def _remember(self, move: Tensor) -> None:
        past = self._past
        if "last" in past and self._aim.earlier:
            past["earlier"] = past["last"]
        if self._aim.momentum or self._aim.aside:
            past["momentum"] = move + _DECAY * past.get("momentum", 0)
        past["last"] = move.clone()


def honest_move_and_radius(context: AttackContext) -> tuple[Tensor, Tensor]:
    """The radius is the distance of the farthest honest vector from the mean, or the move's length if all are equal."""
    honest, mean = context.honest, context.honest.mean(dim=0)
    move = context.move_to(mean)
    return move, move.norm() if are_equal(honest) else (honest - mean).norm(dim=1).max()


def _model_or_zeros(context: AttackContext) -> Tensor:
    model = model_of(context)
    return torch.zeros_like(context.honest[0]) if model is None else model


def _at_right_angle(way: Tensor, forward: Tensor) -> Tensor:
    return unit(way - forward * (way @ forward))


def are_equal(rows: Tensor) -> bool:
    return all(torch.equal(rows[0], row) for row in rows[1:])
