"""Finds the options with which refused settings would be accepted, by trying each."""

import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from p2pnode.config.recipe import Recipe, build_recipe
from p2pnode.config.settings.declaration import Choices
from p2pnode.config.settings.table import OPTIONS, conflicts, require_compatible
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding, Refusal
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.protocols.committee import MEMBERS_MAX, Committee

_RECIPES = ("consensus", "trimmed")
"""Only these recipes are offered. The others reproduce papers, or rest on further assumptions."""

_TOO_FEW = ("recipe.f-too-large", "circle.f-too-large")

_OR = ", or "

_UNMASK = f"{_OR}leave --secure-aggregation out"


def require_enough_members(chosen: Choices, n: int, f: int) -> None:
    """Raises a ConfigError with the alternatives if n members are too few for f. All other faults pass."""
    try:
        with naming_alternatives(chosen, n, f):
            _recipe(chosen, n, f)
    except ConfigError as error:
        if error.code in _TOO_FEW:
            raise
        if isinstance(error, Refusal) and (finding := error.findings[0]).remedy.endswith(_UNMASK):
            # Masks imply `consensus`. Without them, the default recipe may need more members.
            plain = chosen | {"secure_aggregation": False}
            if not _works(plain, n, f):
                raise Refusal(replace(finding, remedy=finding.remedy.removesuffix(_UNMASK))) from None
            if "recipe" not in chosen.given and not _works(plain | {"recipe": "trimmed"}, n, f):
                raise Refusal(replace(finding, remedy=f"{finding.remedy} and choose --recipe consensus")) from None


@contextmanager
def naming_alternatives(chosen: Choices, n: int, f: int, form: str = "choose --{} {}") -> Iterator[None]:
    """If the block finds n members too few for f, adds each option that makes them enough to the remedy."""
    try:
        yield
    except ConfigError as error:
        if error.code not in _TOO_FEW:
            raise
        changes = [*(("recipe", one) for one in _RECIPES), *(("broadcast", one) for one in BROADCASTS)]
        changes += [("rule", "trimmed-mean")] if chosen.rule else []
        ways = [form.format(name, value) for name, value in changes if _works(chosen | {name: value}, n, f)]
        known = error.remedy.removesuffix(f"{_OR}choose another rule") if ways else error.remedy
        raise error.reworded(error.text, _OR.join([known, *ways])) from error


def with_tried_recipes(refusal: Refusal, chosen: Choices) -> Refusal:
    """Returns the conflicts with a recipe that resolves them, and with the options that an advised recipe refuses."""
    n, f = chosen.facts.members or chosen.facts.sites, chosen.facts.f
    # Any number of members is enough for f = 0. Otherwise no recipe can be promised without that number.
    working = [one for one in _RECIPES if _works(chosen | {"recipe": one}, n or 1, f)]

    def tried(finding: Finding) -> Finding:
        ways = finding.remedy.split(_OR)
        if working and not any("--recipe " in way for way in ways):
            ways = [way for way in ways if not way.endswith("--recipe")] + [f"choose --recipe {working[0]}"]
        for place, way in enumerate(ways):
            if advised := re.fullmatch(r"choose --recipe (\S+)", way):
                lost = _refused_flags(chosen | {"recipe": advised[1]}) - _refused_flags(chosen)
                ways[place] += f" without {' and '.join(sorted(lost))}" if lost else ""
            elif (added := re.fullmatch(r"add --(\S+)", way)) and _is_switch(name := added[1].replace("-", "_")):
                ways[place] += _further_need(finding, chosen | {name: True})
        return replace(finding, remedy=_OR.join(ways))

    return Refusal(*map(tried, refusal.findings))


def _is_switch(name: str) -> bool:
    return name in OPTIONS and OPTIONS[name].setting.example is True


def _further_need(finding: Finding, mended: Choices) -> str:
    """Returns " and --FLAG" if the setting of a finding needs a further option after its remedy was followed."""
    for one in conflicts(mended):
        is_another = one.code != finding.code and one.code.split(".")[1] == finding.code.split(".")[1]
        if is_another and one.remedy.startswith("add --"):
            return f" and {one.remedy.split(_OR)[0].removeprefix('add ')}"
    return ""


def _refused_flags(chosen: Choices) -> set[str]:
    return {f"--{one.code.split('.')[1]}" for one in conflicts(chosen) if one.verdict == "bad"}


def _works(chosen: Choices, n: int, f: int) -> bool:
    """Returns whether n members can have these choices, and then have a defence against f of them."""
    try:
        require_compatible(chosen)
        recipe = _recipe(chosen, n, f)
    except ConfigError:
        return False
    must_agree = chosen.facts.schema is not None and chosen.facts.schema.statistics == "agreed"
    if recipe is None or (must_agree and not chosen.rounds):
        return False
    return not f or recipe.exchanges[0].rule != "mean" or chosen.secure_aggregation


def _recipe(chosen: Choices, n: int, f: int) -> Recipe | None:
    """Builds the chosen recipe. Returns None if n and f form no committee, which other checks report."""
    if not 0 <= f < n <= MEMBERS_MAX:
        return None
    options = {entry.key: chosen[name] for name, entry in OPTIONS.items() if entry.section == "recipe"}
    return build_recipe(committee=Committee(n, f), rounds=options.pop("sub_rounds"), **options)
