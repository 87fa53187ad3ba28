"""The options that the next experiment inherits from the present one, and `--no-OPTION`, which drops one."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import typer

from p2pnode.cli.console import print_notes
from p2pnode.cli.script_words import TakesScript
from p2pnode.config.genesis import Genesis
from p2pnode.config.script_settings import as_text
from p2pnode.config.settings.declaration import Choices, never
from p2pnode.config.settings.table import ON_BY_DEFAULT, OPTIONS, SCHEDULE
from p2pnode.config.settings.training import WITH_PRIVACY
from p2pnode.errors import ConfigError
from p2pnode.findings import Finding
from p2pnode.sitedata.tables import schedule
from p2pnode.system.user_text import quoted

if TYPE_CHECKING:
    from p2pnode.loop.probing.description import Description

_INHERITED = {name for name, one in OPTIONS.items() if one.setting.inherit is not never} - {"recipe"} | {"standardize"}

_OFF_AT_ZERO = {name for name, one in OPTIONS.items() if one.setting.off_at_zero}

_FITTED = {*SCHEDULE, "local_steps", "clip_samples"}

_KEY = "p2pnode.dropped"


class DropsOptions(TakesScript):
    """A command that takes `--no-OPTION` for each inherited option; see `dropped_of`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401  typer keeps this class private
        end = args.index("--") if "--" in args else len(args)
        known = {_flag(name, "--no-"): name for name in _INHERITED - ON_BY_DEFAULT}
        ctx.meta[_KEY] = {known[word] for word in args[:end] if word in known}
        return super().parse_args(ctx, [word for word in args[:end] if word not in known] + args[end:])

    def drops(self, ctx: Any) -> Mapping[str, str]:  # noqa: ANN401
        kept = _INHERITED - given_of(ctx)
        return {_flag(name): f"{_flag(name)} 0" if name in _OFF_AT_ZERO else _flag(name, "--no-") for name in kept}


def given_of(context: typer.Context) -> frozenset[str]:
    """The options that the user has typed."""
    sources = {name: getattr(context.get_parameter_source(name), "name", "") for name in context.params}
    return frozenset(name for name, source in sources.items() if source != "DEFAULT")


def dropped_of(context: typer.Context) -> set[str]:
    """The options that the user has turned off.

    Raises:
        ConfigError: if one of them is also given, or needs a value to be off.
    """
    dropped = set(context.meta.get(_KEY, ()))
    for name in sorted(dropped & given_of(context)):
        raise ConfigError(
            f"{_flag(name, '--no-')}: {_flag(name)} is given, too",
            remedy="leave out one of the two",
            code="option.given-and-dropped",
        )
    for name in sorted(dropped & _OFF_AT_ZERO):
        raise ConfigError(
            f"{_flag(name, '--no-')}: it has a default",
            remedy=f"to turn it off, give {_flag(name)} 0",
            code="option.has-a-default",
        )
    return dropped


def outdates_schedule(present: Genesis, chosen: Choices, dropped: set[str], *, same_training: bool) -> bool:
    """Whether privacy calls for another schedule: the budget changes, or what its defaults were derived from.

    Args:
        chosen: with the inherited values.
        same_training: whether task, model and recipe stay.
    """
    old = present.training
    if chosen.privacy != old.privacy or (old.privacy and (chosen.delta or WITH_PRIVACY["delta"]) != old.delta):
        return True
    if "site_samples" in chosen.given or chosen.shared_noise or present.recipe.shared_noise:
        return True
    is_resized = chosen.steps not in (None, old.steps) or chosen.local_steps != present.recipe.local_steps
    return old.pad_batch and bool(not same_training or is_resized or dropped & _FITTED)


def kept_schedule(present: Genesis, chosen: Choices, dropped: set[str]) -> dict[str, object]:
    """Returns the values of the present schedule that the same training keeps.

    The recipe's default cooldown is for a rate without another schedule, so a new decay replaces it.
    """
    old, replaced = present.training, chosen.given | dropped
    if chosen.lr_decay_every and not old.lr_decay_every and old.lr_cooldown == chosen.template.lr_cooldown:
        replaced |= {"lr_cooldown"}
    values = {key: getattr(old, key) for key in (*SCHEDULE, "pad_batch")}
    if old.loop_rounds == old.steps and "steps" not in replaced:
        # Without this, a site whose script plans more steps than the founder's would no longer take them all.
        values["loop_rounds"] = old.loop_rounds
    return {key: value for key, value in values.items() if key not in replaced}


def refits_rounds(present: Genesis, chosen: Choices, changed: Collection[str]) -> bool:
    """Returns whether the rounds must be fitted to the script again, because they had been and now get another length.

    `changed` holds the options that the user has given or dropped.
    """
    was_fitted = present.training.loop_rounds == present.training.steps
    return was_fitted and "steps" not in changed and chosen.gradients != present.resolved_recipe.local_steps


def without_schedule(present: Genesis, chosen: Choices) -> Choices:
    """The choices without the inherited values that belong to the present schedule. It tells the user."""
    old, names = present.training, {"local_steps", "outer_momentum"}
    names |= {"clip"} if present.recipe.shared_noise else set()
    names |= {"clip_samples"} if old.is_of_tables and old.pad_batch else set()
    text = "steps, batch and rates follow the privacy budget, so those that you leave out take new defaults"
    print_notes(Finding("default.private-anew", "note", text))
    return chosen | dict.fromkeys(names - chosen.given)


def with_method(present: Genesis, chosen: Choices) -> tuple[Choices, bool]:
    """Returns the choices for the same training once more, and whether they keep the present schedule.

    Gradient descent stays unless the user asks for Newton's method. That has no schedule but a chosen number of rounds.
    """
    old = present.training
    if not old.newton:
        return chosen | {"newton": bool(chosen.newton)}, not chosen.newton
    usual = schedule.newton_defaults(masked=present.recipe.secure_aggregation).steps
    is_chosen = old.steps != usual and present.previous is None and chosen.newton is not False
    return chosen | {"steps": chosen.steps or (old.steps if is_chosen else None)}, False


def without_wishes(present: Genesis, chosen: Choices) -> Choices:
    """The choices without the inherited values that are defaults of the present table's model."""
    old = present.training
    if old.data is None or not old.is_of_tables:
        return chosen
    wishes = schedule.wishes(old.data, old.steps, private=old.privacy is not None, rounds=present.choices.rounds)
    wishes = schedule.NEWTON_WISHES if old.newton else wishes
    return chosen | {name: None for name, value in wishes.items() if name not in chosen.given and chosen[name] == value}


def note_shares(present: Genesis, draft: Genesis, given: Collection[str], *, script: bool) -> None:
    """Say if balancing ends unasked, or if stated shares stay although only the user knows whether the labels do."""
    if present.training.balance and not draft.training.balance and "balance" not in given:
        print_notes("the next experiment does not balance its classes, unless you give --balance")
    shares = draft.training.class_shares
    kept = isinstance(shares, tuple) and shares == present.training.class_shares and "class_shares" not in given
    if kept and (script or "table" in given or "data_dir" in given):
        print_notes("the stated shares of the classes stay. For other labels, give --class-shares or --no-class-shares")


def unshared_changes(
    found: Description | None, draft: Genesis, stated: Collection[str], before: Sequence[str], named: Sequence[str]
) -> Iterator[Finding]:
    """Yields a note for each change to the proposer's script that it may wrongly take for a part of its proposal.

    Args:
        stated: the names that the user has given to `--setting`.
        before, named: the script's command so far, and the one after `--`.
    """
    if named and list(named) != list(before) and any(words[2:] for words in (before, named)):
        text = "your script's new arguments do not reach the other sites, which keep their own"
        remedy = "read each value that all sites share by p2pnode.setting, and propose it by --setting NAME=VALUE"
        yield Finding("setting.own-arguments", "note", text, remedy)
    defaults, values = {} if found is None else found.defaults, draft.training.setting or {}
    if other := {name: one for name, one in defaults.items() if name not in stated and values[name] != one}:
        text = f"all sites keep {as_text({name: values[name] for name in other})} from the last run"
        remedy = f"for your script's defaults, add --setting {quoted(as_text(other, ','))}"
        yield Finding("setting.kept", "note", text, remedy)


def require_dropped(present: Genesis, draft: Genesis, dropped: Collection[str]) -> None:
    """Check that nothing has put a dropped option back.

    Raises:
        ConfigError: if the script or a default has.
    """
    before, after = _settings(present), _settings(draft)
    for name in sorted(set(dropped) - {"rule"}):  # A new genesis states its recipe's rule.
        if after[name] and after[name] == before[name]:
            remedy = "change the script, if it asks for that"
            if after[name] is not True:
                remedy += f", or give {_flag(name)} another value"
            raise ConfigError(
                f"{_flag(name, '--no-')}: the experiment has this setting also without {_flag(name)}, by its script, "
                "task or recipe",
                remedy=remedy,
                code="option.cannot-be-dropped",
            )


def _settings(genesis: Genesis) -> dict[str, Any]:
    schema = genesis.training.data
    standardize = schema is not None and schema.statistics is not None
    return {**vars(genesis.choices), "standardize": standardize}


def _flag(name: str, prefix: str = "--") -> str:
    return prefix + name.replace("_", "-")
