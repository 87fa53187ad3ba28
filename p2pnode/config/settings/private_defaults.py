"""The settings that `--privacy` chooses for a new network, by the formulas of `p2pnode.config.private_schedule`."""

import math
from bisect import bisect
from collections.abc import Mapping, Sequence
from typing import Any

from p2pnode.config import private_schedule as formulas
from p2pnode.config.private_schedule import Tolerance
from p2pnode.config.secure_aggregation import resolve_collusion
from p2pnode.config.settings import check
from p2pnode.config.settings.declaration import Choices, Tell
from p2pnode.config.settings.network import Files
from p2pnode.config.settings.table import OPTIONS, require_limits
from p2pnode.config.settings.training import WITH_PRIVACY, TrainingFields
from p2pnode.config.shared_noise import MULTIPLIER_MIN
from p2pnode.findings import Finding, Refusal
from p2pnode.protocols.committee import Committee, hidden_shares

_TABLE_ROUNDS_MAX = 100

_TASK_GRADIENTS_MIN = 100
"""A neural network needs so many for its momentum, without which an attacker moves a robust rule further."""

_SHARED_ROUNDS_MAX, _SHARED_BATCH_MIN, _SHARED_BATCH_MAX = 200, 256, 4096

_MOMENTUM_SPANS = 10
"""A run lasts at least so many times as long as its momentum remembers."""


def fitted(c: Choices, usual: Mapping[str, Any], tell: Tell) -> dict[str, Any]:
    """Values for the settings that the user left open.

    Args:
        usual: the task's schedule without privacy.

    Raises:
        ConfigError: if a number is wrong, shared noise is unsound for these sites, or it lacks their sizes.
    """
    _require_numbers(c, usual)
    if not (samples := _samples(c)) or c.facts.parameters is None:
        if c.shared_noise:
            text = "--shared-noise: its noise depends on the sites' numbers of samples, which are not known here"
            raise Refusal(Finding("conflict.shared-noise.samples", "bad", text, "add --site-samples N"))
        text = "the sites' numbers of samples are not known here, so steps, batch and rate do not follow --privacy"
        tell(Finding("default.private-unsized", "note", text, "add --site-samples N, which may gain much accuracy"))
        return {}
    spent = c.facts.spent if c.facts.spent < c.privacy else 0.0
    if c.facts.spent >= c.privacy:
        text = f"ε is for all runs of a home, and earlier ones may have used {c.facts.spent:g} of the {c.privacy:g}"
        tell(Finding("default.private-spent", "note", text, "unless they ended early, choose a larger --privacy"))
    mu = formulas.gaussian_mu(c.privacy, _delta(c), spent)
    if not spent and (noise := c.facts.schema and c.facts.schema.scales_noise) and mu * noise > 1:
        mu = math.sqrt(mu**2 - noise**-2)
    model = _tolerance(c, usual, _noise(c, mu, samples))
    if c.shared_noise:
        found = _shared_schedule(c, mu, samples, model)
    elif c.facts.own_optimiser:
        found = {"local_batch": _batch(c, usual, mu, samples, model, (c.steps or usual["steps"]) * c.gradients)}
    else:
        found = _schedule(c, usual, mu, samples, model)
    found = {name: value for name, value in found.items() if c[name] is None}
    if found:
        least, most = min(samples), max(samples)
        sizes = f"{least:,}" + f" to {most:,}" * (most > least)
        left = f" in all, after runs that had {spent:g}," * (spent > 0)
        words = " ".join(word for name, value in found.items() for word in OPTIONS[name].words(value))
        text = (
            f"for ε = {c.privacy:g}{left} and {len(samples)} sites of about {sizes} samples, the defaults are {words}"
        )
        is_guess = c.site_samples is None and not c.facts.shards and len(c.facts.samples) < len(samples)
        tell(Finding("default.private", "note", text, "if the other sites differ, add --site-samples N" * is_guess))
    return found | {"pad_batch": True}


def _require_numbers(c: Choices, usual: Mapping[str, Any]) -> None:
    """Check the limits of all that the formulas read. The genesis would do so too late."""
    names = *usual, "privacy", "delta", "clip_samples", "noise_multiplier"
    check(TrainingFields, {**usual, **{name: c[name] for name in names if c[name] is not None}}, "settings")
    check(Files, {"site_samples": c.site_samples}, "settings")
    require_limits(c)


def _delta(c: Choices) -> float:
    return float(c.delta or WITH_PRIVACY["delta"])


def _samples(c: Choices) -> list[int]:
    """Of each site, to two digits. Sites that are not at hand count as the median of the others."""
    known = sorted([c.site_samples] if c.site_samples else c.facts.samples)
    known += known[(len(known) - 1) // 2 :][:1] * (c.facts.sites - len(known))
    return [own - own % 10 ** max(0, len(str(own)) - 2) for own in known]


def _noise(c: Choices, mu: float, samples: Sequence[int]) -> float:
    if not c.shared_noise:
        return formulas.own_noise(mu, samples, max(samples))
    committee = Committee(len(samples), c.facts.f)
    t = resolve_collusion(committee, c.secure_aggregation, c.collusion)
    return formulas.shared_noise(mu, samples, hidden_shares(committee.n, committee.f, t))


def _tolerance(c: Choices, usual: Mapping[str, Any], noise: float) -> Tolerance:
    schema = c.facts.schema
    if c.facts.source == "table" and schema is not None and schema.target is not None:
        classes = bool(schema.target.classes)
        return formulas.of_table(len(schema.columns), noise, classes=classes, hidden=schema.model == "mlp")
    assert c.facts.parameters is not None
    step_size = usual["lr"] / (1 - usual["momentum"])
    gradients = usual["steps"] * (c.template.local_steps if c.shared_noise else c.gradients)
    return formulas.of_task(c.facts.parameters, step_size, gradients, usual["local_batch"])


def _batch(
    c: Choices, usual: Mapping[str, Any], mu: float, samples: Sequence[int], model: Tolerance, gradients: int
) -> int:
    """Rows of tables are cheap, and with all of them in a batch, sites count by their rows."""
    if c.local_batch is not None:
        return int(c.local_batch)
    most = max(samples)
    wanted = most if c.facts.source == "table" else formulas.sampled_batch(mu, most, gradients)
    return int(min(most, model.batch, max(wanted, usual["local_batch"])))


def _schedule(
    c: Choices, usual: Mapping[str, Any], mu: float, samples: Sequence[int], model: Tolerance
) -> dict[str, Any]:
    wanted = formulas.pace(formulas.own_noise(mu, samples, max(samples)), model).gradients
    if c.facts.source != "table":
        wanted = max(wanted, min(_TASK_GRADIENTS_MIN, model.gradients))
    local_steps = c.gradients
    if c.rounds and c.local_steps is None:  # as few as the rounds allow, since sites drift apart in long strides
        rounds = c.steps or (_TABLE_ROUNDS_MAX if c.facts.source == "table" else usual["steps"])
        local_steps = min(local_steps, max(-(-wanted // rounds), 2 if c.overlap or c.proximal else 1))
    idle = c.slices if (c.slices or 1) > 1 else 0
    steps = c.steps or max(-(-wanted // local_steps), idle) + idle
    gradients = max(1, steps - idle) * local_steps
    batch = _batch(c, usual, mu, samples, model, gradients)
    stride = formulas.pace(formulas.own_noise(mu, samples, batch), model, gradients).stride
    clip = c.clip_samples or _rounded(model.clip)
    momentum = c.momentum
    if momentum is None:
        momentum = min(usual["momentum"], _rounded(max(0.0, 1 - _MOMENTUM_SPANS / gradients)))
    return {
        "steps": steps,
        **({"local_steps": local_steps, "outer_momentum": 0.0} if c.rounds else {}),
        "local_batch": batch,
        "clip_samples": clip,
        "lr": _rounded((1 - momentum) * stride / clip / formulas.filled(samples, batch)),
        **({"momentum": momentum} if usual["momentum"] else {}),
        **({"lr_decay_every": 0} if usual["lr_decay_every"] else {}),
        **({} if c.lr_decay_every else {"lr_cooldown": formulas.COOLDOWN}),
    }


def _shared_schedule(c: Choices, mu: float, samples: Sequence[int], model: Tolerance) -> dict[str, Any]:
    """Each gradient takes a round. The batch is large, since its error would lengthen what an attacker may send."""
    noise, most = _noise(c, mu, samples), max(samples)
    steps = c.steps or min(_SHARED_ROUNDS_MAX, formulas.pace(noise, model).gradients)
    wanted = min(most, model.batch) if c.facts.source == "table" else formulas.sampled_batch(mu, most, steps)
    drawn = min(most, c.local_batch or min(_SHARED_BATCH_MAX, max(wanted, _SHARED_BATCH_MIN)))
    left = c.privacy * mu / formulas.gaussian_mu(c.privacy, _delta(c))  # about the ε that earlier runs leave

    def needed(batch: int) -> float:
        return max(MULTIPLIER_MIN, formulas.shared_multiplier(mu, left, _delta(c), batch / most, steps))

    multiplier = c.noise_multiplier or needed(drawn)
    drawn = max(1, bisect(range(1, drawn + 1), multiplier, key=needed))  # all that the budget allows
    batch = c.local_batch or drawn
    clip, filled = c.clip_samples or _rounded(model.clip), formulas.filled(samples, most) * drawn / batch
    stride = formulas.pace(noise * max(1.0, multiplier / needed(drawn)), model, steps).stride
    return {
        "steps": steps,
        "local_batch": batch,
        "noise_multiplier": float(f"{multiplier:.3g}"),
        "clip_samples": clip,
        "clip": _rounded(clip * (formulas.shared_clip(batch) if c.facts.f else 1.0)),
        "lr": _rounded(stride / clip / filled),
        "momentum": 0.0,
        "lr_decay_every": 0,
        **({} if c.lr_decay_every else {"lr_cooldown": formulas.COOLDOWN}),
    }


def _rounded(value: float) -> float:
    return float(f"{value:.2g}")
