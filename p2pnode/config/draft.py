"""Turns the choices for a new network, and the facts of its task and data, into the values of its genesis."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

from p2pnode.aggregation import registry as rules
from p2pnode.config.alternatives import with_tried_recipes
from p2pnode.config.recipe import require_own_steps, require_preconditioner
from p2pnode.config.recipe_templates import RecipeTemplate
from p2pnode.config.settings import defaults, private_defaults
from p2pnode.config.settings.declaration import Choices, Facts
from p2pnode.config.settings.table import OPTIONS, SCHEDULE, prefers_rounds, require_compatible
from p2pnode.config.site.disclosure import noise_notes
from p2pnode.extensions.user_code import is_code_reference
from p2pnode.findings import Finding, Refusal

Schedule = Callable[[RecipeTemplate, Mapping[str, Any]], Mapping[str, Any]]
"""The task's schedule for a recipe, with the chosen values in place of its defaults."""


def with_facts(chosen: Choices, facts: Facts) -> Choices:
    """The choices with these facts and a recipe. With few facts, this refuses before any code or data are loaded.

    Raises:
        ConfigError: with all conflicts.
    """
    agrees = facts.source in ("script", "table") or (facts.schema is not None and facts.schema.statistics == "agreed")
    recipe = chosen.recipe or ("consensus" if agrees or prefers_rounds(chosen) else "trimmed")
    chosen |= {"recipe": recipe, "facts": facts}
    try:
        require_compatible(chosen)
    except Refusal as refusal:
        raise with_tried_recipes(refusal, chosen) from None
    return chosen


def genesis_values(chosen: Choices, facts: Facts, schedule: Schedule) -> tuple[dict[str, Any], list[Finding]]:
    """The values of a genesis but for its members and its model, and the notes for the owner.

    A setting that the user left open takes the wish of the task, or else its declared default.

    Raises:
        ConfigError: with all conflicts.
    """
    chosen = with_facts(chosen, facts)
    if facts.own_optimiser:
        require_own_steps(chosen.recipe, "optimiser")
    if facts.personal is not None:
        require_own_steps(chosen.recipe, "personal")
    if chosen.template.preconditioned:
        require_preconditioner(facts.parameters, facts.personal)
    notes = [*_of_recipe(chosen), *require_compatible(chosen)]
    if chosen.privacy is not None and facts.sites:
        chosen |= private_defaults.fitted(chosen, schedule(chosen.template, {}), notes.append)
    is_codec_open = chosen.codec is None
    for name, entry in OPTIONS.items():
        if chosen[name] is entry.open and name in facts.wishes:
            chosen |= {name: facts.wishes[name]}
        elif chosen[name] is entry.open and entry.setting.default is not None:
            chosen |= {name: entry.setting.default(chosen, notes.append)}
    notes += noise_notes(chosen)
    if facts.own_optimiser or facts.source == "script":  # The user's optimizer keeps its own schedule.
        chosen |= {"lr_cooldown": 0.0}
    chosen |= schedule(replace(chosen.template, local_steps=chosen.gradients), {one: chosen[one] for one in SCHEDULE})
    if is_codec_open:  # Only the schedule says how many rounds there are.
        chosen |= {"codec": defaults.codec(chosen, notes.append)}
    chosen |= {"average_samples": chosen.average_samples or None, "lr_cooldown": chosen.lr_cooldown or 0.0}
    chosen |= {"proximal": chosen.proximal or None}
    if chosen.rule is not None and is_code_reference(chosen.rule):
        chosen |= {"rule": rules.find(chosen.rule).name}

    def section(name: str) -> dict[str, Any]:
        return {entry.key: chosen[entry.name] for entry in OPTIONS.values() if entry.section == name}

    data = {} if facts.schema is None else {"data": facts.schema.model_dump()}
    training = section("training") | data | ({"pad_batch": True} if chosen.pad_batch else {})
    return {**section(""), "f": facts.f, "recipe": section("recipe"), "training": training}, notes


def _of_recipe(chosen: Choices) -> Iterator[Finding]:
    if chosen.template.note is not None:
        yield Finding("recipe.assumption", "note", chosen.template.note)
    is_exposed = chosen.rounds and chosen.facts.f and not chosen.secure_aggregation
    if is_exposed and rules.find(chosen.rule or chosen.template.rule).name == "mean":
        text = "the mean is no defence: nodes agree on one model, but one member can ruin it"
        yield Finding("recipe.undefended", "note", text)
