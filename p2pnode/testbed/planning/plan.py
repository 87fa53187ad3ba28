"""The forecast of `p2pnode plan`: checks the settings, measures this machine, and adds what no rule can avoid."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from p2pnode.aggregation.limits import limits
from p2pnode.arrays import scratch
from p2pnode.config.genesis import RecipeSettings, Training
from p2pnode.config.recipe import Recipe, build_recipe
from p2pnode.config.scoring import default_interval
from p2pnode.config.settings import check
from p2pnode.config.settings.declaration import Facts
from p2pnode.config.settings.table import choose, require_compatible
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.errors import ConfigError
from p2pnode.loop.probing.description import Description
from p2pnode.outputs.forecast import ClosingRoundJson, ForecastJson
from p2pnode.protocols.committee import MEMBERS_MAX, Committee
from p2pnode.system.json_text import finite
from p2pnode.testbed.planning.advice import recipes_for
from p2pnode.testbed.planning.calibration import calibrate
from p2pnode.testbed.planning.cost_model import (
    Workload,
    memory,
    share,
    step_seconds,
    tally,
    tolerated,
)
from p2pnode.testbed.planning.footprint import footprint
from p2pnode.testbed.planning.guarantees import guarantees
from p2pnode.testbed.planning.hiding import hiding, propose_overlap
from p2pnode.testbed.planning.masks import described
from p2pnode.testbed.planning.privacy import privacy_plan
from p2pnode.testbed.planning.proposal import propose
from p2pnode.testbed.planning.subject import of_script, of_size, of_task
from p2pnode.testbed.testnet.placement import AUTO, CPU, present_gpus
from p2pnode.testbed.testnet.testnet import EVALUATIONS
from p2pnode.training.tasks.user_task import load_task


def plan(
    values: Mapping[str, Any],
    nodes: int,
    data_dir: Path | None,
    link: float | None,
    own: str | Description | int | None = None,
    start_bytes: int = 0,
    devices: Sequence[str] = (),
    *,
    fits_batch: bool = False,
) -> ForecastJson:
    """Forecast a network's tolerance, traffic, memory and speed.

    Args:
        values: `f`, `recipe`, `vectors`, `training` of its genesis.
        link: bits per second of each node's link; None if all nodes share this machine.
        own: the code of the user's own task, what their script has measured, or just a number of parameters.
        start_bytes: of its initial weights.
        devices: among which the nodes on this machine are dealt. A task is timed on the first one; by default on the
            device that a node would choose.
        fits_batch: as in `TestnetConfig`.

    Raises:
        ConfigError: if a value is wrong, or the recipe needs more members.
    """
    f = values["f"]
    if not f < nodes <= MEMBERS_MAX:
        raise ConfigError(
            f"byzantine = {f}, nodes = {nodes}: at least one node must be honest, and {MEMBERS_MAX} is the limit",
            remedy="choose fewer",
            code="plan.nodes-out-of-range",
        )
    if values["vectors"] not in ("tls", "plain"):
        raise ConfigError(
            f"vectors = {values['vectors']!r}: no such transport",
            remedy="choose tls or plain",
            code="settings.unknown-name",
        )
    training = check(Training, values["training"], "settings")
    committee = Committee(nodes, f)
    recipe = check(RecipeSettings, values["recipe"], "settings").for_new_network().recipe(committee)
    keep_best, closes = bool(values.get("keep_best")), values.get("certify") and recipe.consensus is None
    choices = {"privacy": training.privacy, "keep_best": keep_best, "certify": closes}
    choices["score_every"] = values.get("score_every")
    require_compatible(choose(recipe=recipe.name, facts=Facts(new=True, members=nodes, f=f), **choices))
    if isinstance(own, Description):
        subject = of_script(own, recipe)
        if devices and len(subject.devices) == 1:  # the script calls the GPU that it was dealt its first one
            subject = replace(subject, devices=devices[:1])
    elif isinstance(own, int):
        subject = of_size(own)
    else:
        task = load_task(own or training.task, data_dir)
        subject = of_task(task, training, recipe, nodes, devices[0] if devices else AUTO, fits_batch=fits_batch)
        devices = devices or present_gpus()
    training.require_shareable(recipe, committee, subject.parameters)
    private = None
    if training.privacy is not None:
        figures = privacy_plan(training, recipe, recipe.exchanging(committee), subject.parameters, subject.samples)
        private = {name: finite(asdict(figure)) for name, figure in figures.items()}
    evaluations = EVALUATIONS if link is None else training.steps // NodeConfig.model_fields["evaluate_every"].default
    length = recipe.vector_length(subject.parameters)
    network = Workload(committee, recipe, length, training.steps, evaluations)
    nobody = Committee(nodes, 0)
    plain = build_recipe("dsgd", nobody, wire=recipe.wire_dtype, local_steps=recipe.local_steps, slices=recipe.slices)
    undefended = replace(network, committee=nobody, recipe=plain)
    aggregations = {*network.aggregations, *undefended.aggregations}
    tls = values["vectors"] == "tls"
    # A script that is not dealt a GPU takes the same one in every node.
    gpus = 0 if set(subject.devices) <= {CPU} else len(set(devices[:nodes])) or 1
    machine = calibrate(
        subject, recipe, nodes, network.exchanging.f, aggregations, here=link is None, tls=tls, gpus=gpus
    )
    seconds, without = (step_seconds(one, machine, link) for one in (network, undefended))
    proposal, hidden = None, None
    # Both follow from the time of a gradient, and shared noise has only one in a round.
    if subject.devices and not recipe.shares_noise:
        proposal = propose(network, training, machine, link) or propose_overlap(network, training, machine, link)
        hidden = hiding(network, machine, link)
    in_place = scratch.overwrites_in_place(Path())
    counts, (level, ahead) = tally(network), memory(network, in_place=in_place)
    needs = footprint(
        recipe,
        network.exchanging.n,
        training.steps,
        subject.parameters,
        start_bytes,
        subject.trainer_bytes,
        keep_best=keep_best or bool(values.get("rollback")),
        in_place=in_place,
        closing=nodes if closes else 0,
        evaluations=0 if isinstance(own, Description) and not own.evaluates else _scores(training.steps, recipe),
    )
    return {
        "nodes": nodes,
        "f": f,
        "recipe": recipe.name,
        "task": f"{own:,} parameters" if isinstance(own, int) else training.task,
        "parameters": subject.parameters,
        "exchanges": tolerated(network),
        "guarantees": finite(asdict(guarantees(recipe, committee, training))),
        "bytes": counts.bytes,
        "differences": recipe.codec,
        "words": counts.messages,
        "memory_bytes": level,
        "memory_ahead_bytes": ahead,
        "footprint": {"training_bytes": subject.peak_bytes, **asdict(needs)},
        "closing_round": _closing_round(nodes, subject.parameters, link) if closes else None,
        "link": link,
        "seconds": seconds,
        "steps_per_second": 1 / seconds,
        "computing_share": min(1.0, machine.gradient / seconds),
        "seconds_undefended": without,
        "slowdown": seconds / without,
        "proposal": None if proposal is None else finite(asdict(proposal)),
        "overlap": None if hidden is None else finite(asdict(hidden)),
        "recipes": recipes_for(committee),
        "cores": machine.cores,
        "devices": list(subject.devices),
        "gpus": machine.gpus,
        "share": asdict(share(network, machine)),
        "privacy": private,
        "secure_aggregation": None if network.scheme is None else described(network.scheme),
        "limits": [finite(asdict(limit)) for limit in limits(network.exchanging.n, network.exchanging.f)],
    }


def _closing_round(nodes: int, parameters: int, link: float | None) -> ClosingRoundJson:
    """Each node sends its whole model to all others as float32, whatever the recipe's wire, slices and circles."""
    nbytes = 4 * parameters * (nodes - 1)
    return {"bytes": nbytes, "seconds": None if link is None else 8 * nbytes / link}


def _scores(steps: int, recipe: Recipe) -> int:
    """Returns how often a site with the default settings scores the model before the end."""
    every: int = default_interval(steps) if recipe.consensus else NodeConfig.model_fields["evaluate_every"].default
    return (steps - 1) // every
