"""The options that the next experiment inherits from the present one, and `--no-OPTION`, which drops one."""

from collections.abc import Collection, Mapping
from dataclasses import fields, replace
from typing import Any, TypeVar

import typer

from p2pnode.cli.console import print_status
from p2pnode.cli.draft.genesis_options import Exchange, Learning
from p2pnode.cli.draft.scripts import TakesScript
from p2pnode.config import scoring
from p2pnode.config.class_shares import AGREED, EQUAL
from p2pnode.config.genesis import Genesis
from p2pnode.errors import ConfigError

Options = TypeVar("Options", Exchange, Learning)

SCHEDULE = ("steps", "local_batch", "momentum", "lr", "lr_decay_every")
"""Their defaults follow the task, the model and the recipe, so they stay only while these do."""

_INHERITED = {one.name for one in (*fields(Exchange), *fields(Learning))} - {"task", "data_dir", "start"} | {
    "standardize"
}

_PARTS = {
    "secure_aggregation": ("collusion", "rule"),
    "keep_best": ("stop_after",),
    "balance": ("class_shares",),
    "privacy": ("delta", "clip_samples"),
}
"""Settings that an option brings along, and that go with it."""

_OFF_AT_ZERO = {"momentum", "outer_momentum", "score_every", "lr_decay_every"}
"""Their defaults would turn them on."""

_OTHER_CLASSES = {"task", "target", "schema", "classes"}

_KEY = "p2pnode.dropped"


class DropsOptions(TakesScript):
    """A command that takes `--no-OPTION` for each inherited option; see `dropped_of`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:  # noqa: ANN401  typer keeps this class private
        end = args.index("--") if "--" in args else len(args)
        known = {_flag(name, "--no-"): name for name in _INHERITED}
        ctx.meta[_KEY] = {known[word] for word in args[:end] if word in known}
        return super().parse_args(ctx, [word for word in args[:end] if word not in known] + args[end:])


def dropped_of(context: typer.Context, given: Collection[str]) -> set[str]:
    """The options that the user has turned off.

    Raises:
        ConfigError: if one of them is also `given`, or needs a value to be off.
    """
    dropped = set(context.meta.get(_KEY, ()))
    for name in sorted(dropped.intersection(given)):
        raise ConfigError(f"{_flag(name, '--no-')}: {_flag(name)} is given, too. Remedy: leave out one of the two")
    for name in sorted(dropped & _OFF_AT_ZERO):
        raise ConfigError(f"{_flag(name, '--no-')}: it has a default. Remedy: to turn it off, give {_flag(name)} 0")
    return dropped


def inherit(
    present: Genesis, exchange: Exchange, learning: Learning, given: set[str], dropped: set[str], *, same_recipe: bool
) -> tuple[Exchange, Learning]:
    """These options, with the present values of those that are neither `given` nor `dropped`."""
    kept = _settings(present)
    unkept = {"task", *SCHEDULE, *given, *dropped}
    unkept.update(part for name in dropped if kept.get(name) for part in _PARTS.get(name, ()))
    unkept.update(scoring.not_to_keep(kept, given, same_recipe=same_recipe))
    if kept["class_shares"] == AGREED or (given & _OTHER_CLASSES and kept["class_shares"] != EQUAL):
        unkept.add("class_shares")  # their default follows the data and the recipe
    if exchange.secure_aggregation:
        unkept |= {"rule", "codec"}
    kept = {name: value for name, value in kept.items() if name not in unkept}
    return _keeping(exchange, kept) if same_recipe else exchange, _keeping(learning, kept)


def note_shares(present: Genesis, draft: Genesis, given: Collection[str], *, script: bool) -> None:
    """Say that stated shares of the classes stay, where only the user can know whether the labels are the same."""
    shares = draft.training.class_shares
    kept = isinstance(shares, tuple) and shares == present.training.class_shares and "class_shares" not in given
    if kept and (script or "table" in given or "data_dir" in given):
        print_status(
            "[yellow]note[/]",
            "the stated shares of the classes stay. For other labels, give --class-shares or --no-class-shares",
        )


def require_dropped(present: Genesis, draft: Genesis, dropped: Collection[str]) -> None:
    """Check that nothing has put a dropped option back.

    Raises:
        ConfigError: if the script or a default has.
    """
    before, after = _settings(present), _settings(draft)
    for name in sorted(dropped):
        if after[name] and after[name] == before[name]:
            remedy = "change the script, if it asks for that"
            if after[name] is not True:
                remedy += f", or give {_flag(name)} another value"
            raise ConfigError(
                f"{_flag(name, '--no-')}: the experiment has this setting also without {_flag(name)}, by its script, "
                f"task or recipe. Remedy: {remedy}"
            )


def _settings(genesis: Genesis) -> dict[str, Any]:
    schema = genesis.training.data
    standardize = schema is not None and schema.statistics is not None
    return {**dict(genesis), **dict(genesis.recipe), **dict(genesis.training), "standardize": standardize}


def _keeping(chosen: Options, kept: Mapping[str, Any]) -> Options:
    return replace(chosen, **{one.name: kept[one.name] for one in fields(chosen) if one.name in kept})


def _flag(name: str, prefix: str = "--") -> str:
    return prefix + name.replace("_", "-")
