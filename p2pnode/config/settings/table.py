"""The table of all settings of a genesis, and what follows from it: conflicts, weakenings and inheritance.

To add a setting, add one field to `network`, `recipe` or `training`, with a default that means "as before".
Its annotation `Setting` has the help text, its conditions on other settings, whether the next experiment inherits it,
and which of its changes weaken a site's protection. Flags, keys of experiments, conflicts and the consent follow.

The simulator and `plan` refuse a setting unless it declares that they honour it. A field of the genesis or its schema
appears in the consent unless it is annotated as `Harmless`. A setting that makes a node send something new also needs
its sentence in `p2pnode.config.site.disclosure`.
"""

import shlex
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

from pydantic.fields import FieldInfo

from p2pnode.config.recipe_templates import RECIPES
from p2pnode.config.script_settings import as_text
from p2pnode.config.settings import Settings, check, require_known
from p2pnode.config.settings.declaration import Choices, Facts, Need, Setting
from p2pnode.config.settings.needs import ROUNDS_CODE
from p2pnode.config.settings.network import Files, NetworkFields
from p2pnode.config.settings.recipe import RecipeFields
from p2pnode.config.settings.training import TrainingFields
from p2pnode.findings import Finding, unless_bad
from p2pnode.system.user_text import one_line

_SECTIONS: dict[str, type[Settings]] = {
    "": NetworkFields,
    "recipe": RecipeFields,
    "training": TrainingFields,
    "files": Files,
}


@dataclass(frozen=True)
class Entry:
    """One setting.

    Args:
        section, key: its place in a genesis, whose top is "". No genesis has the section "files".
    """

    section: str
    key: str
    field: FieldInfo
    setting: Setting

    @property
    def name(self) -> str:
        return "recipe" if self.key == "name" else self.key

    @property
    def flag(self) -> str:
        return "--" + self.name.replace("_", "-")

    @property
    def open(self) -> Any:  # noqa: ANN401  of this setting
        """Its value if the user leaves it out."""
        is_derived = self.setting.scheduled or self.field.is_required() or self.name == "recipe"
        return None if is_derived or self.setting.on_by_default else self.field.default

    def in_use(self, chosen: Choices) -> bool:
        return chosen[self.name] not in (None, self.open, self.setting.idle)

    def words(self, value: object) -> list[str]:
        """The option as a user types it."""
        if isinstance(value, tuple):
            value = ",".join(f"{one:g}" for one in value)
        elif isinstance(value, dict):
            value = as_text(value, ",")
        return [self.flag] if value is True else [self.flag, str(value).removesuffix(".0" * isinstance(value, float))]

    def refusal(self, need: Need, chosen: Choices) -> Finding:
        """The finding of an unmet need. A peer may have written the value."""
        remedies = [*(one.format(c=chosen) for one in need.remedies), f"leave {self.flag} out"]
        return Finding(
            f"conflict.{self.flag.removeprefix('--')}.{need.code}",
            need.verdict,
            one_line(f"{shlex.join(self.words(chosen[self.name]))}: {need.cause.format(c=chosen)}"),
            ", or ".join(remedies),
        )


_ENTRIES = [
    Entry(section, key, field, next(one for one in field.metadata if isinstance(one, Setting)))
    for section, fields in _SECTIONS.items()
    for key, field in fields.model_fields.items()
]

SETTINGS = {entry.name: entry for entry in _ENTRIES}

OPTIONS = {name: entry for name, entry in SETTINGS.items() if entry.setting.panel is not None}
"""The settings that have a flag."""

SCHEDULE = tuple(name for name, entry in SETTINGS.items() if entry.setting.scheduled)

ON_BY_DEFAULT = frozenset(name for name, entry in OPTIONS.items() if entry.setting.on_by_default)

_OPEN = Choices(**{name: entry.open for name, entry in SETTINGS.items()}, facts=Facts(), given=frozenset())


def choose(**values: object) -> Choices:
    """These values, and every other setting left open. They may also have `facts` and `given`."""
    if unknown := values.keys() - vars(_OPEN).keys():
        raise TypeError(f"no such setting: {min(unknown)}")
    return _OPEN | values


def conflicts(chosen: Choices) -> Iterator[Finding]:
    """For each setting in use, the first of its needs that the others do not meet.

    Raises:
        ConfigError: if the recipe is unknown.
    """
    require_known("recipe", chosen.recipe, RECIPES)
    for entry in _ENTRIES:
        if entry.setting.needs and entry.in_use(chosen):
            unmet = (need for need in entry.setting.needs if not need.holds(chosen))
            if (need := next(unmet, None)) is not None:
                yield entry.refusal(need, chosen)


def require_compatible(chosen: Choices) -> list[Finding]:
    """The notes on settings without an effect.

    Raises:
        ConfigError: with all conflicts.
    """
    return unless_bad(conflicts(chosen))


def require_limits(chosen: Choices) -> None:
    """Check the types and limits of the recipe's settings, for choices that no genesis has checked.

    Raises:
        ConfigError: if a value is wrong.
    """
    values = {one.key: chosen[one.name] for one in _ENTRIES if one.section == "recipe" and one.name != "rule"}
    check(RecipeFields, {key: value for key, value in values.items() if value is not None}, "settings")


def needs_rounds(chosen: Choices) -> bool:
    """Whether a setting in use works only in `consensus`."""
    used = (entry.setting for entry in _ENTRIES if entry.in_use(chosen))
    return any(need.code == ROUNDS_CODE for setting in used for need in setting.needs)


def prefers_rounds(chosen: Choices) -> bool:
    return needs_rounds(chosen) or any(one.setting.prefers_rounds and one.in_use(chosen) for one in _ENTRIES)


def weakenings(old: Choices, new: Choices) -> Iterator[Finding]:
    """The changes of settings by which the new network protects a site less."""
    for entry in _ENTRIES:
        for one in entry.setting.weakens:
            if one.applies(old, new):
                yield Finding(f"weaker.{one.code}", "note", one.text.format(old=old, new=new))


def _as_draft(chosen: Choices) -> Choices:
    return chosen | {"facts": Facts(new=True)}


def inherited(old: Choices, chosen: Choices, dropped: Collection[str]) -> dict[str, Any]:
    """The present values that the next experiment keeps, but for its schedule."""
    unnamed = {name: old[name] for name in OPTIONS if name not in {*chosen.given, *dropped, *SCHEDULE}}
    new = chosen | unnamed
    if "local_steps" in unnamed and (drafted := _as_draft(old).drafted_local_steps):
        # A genesis that states no local steps has one. The default's ten give way where a draft would not take them.
        still_drafted = _as_draft(new | {"recipe": old.recipe}).drafted_local_steps
        gives_way = old.local_steps in (None, drafted) and not still_drafted
        unnamed["local_steps"] = None if gives_way else old.gradients
    return {name: value for name, value in unnamed.items() if OPTIONS[name].setting.inherit(old, new)}
