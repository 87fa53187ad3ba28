"""Groups the commands and their options in the help, with the usual ones first."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import typer
from typer.core import TyperCommand
from typer.models import CommandInfo

from p2pnode.cli.command import OPTIONS_IN_ONE_PANEL, Command, Group
from p2pnode.config.settings import table
from p2pnode.config.settings.declaration import Panel

COMMANDS = {
    "Try it on one machine": "testnet plan list",
    "Set up a network": "invite join next relay keygen init genesis schema members",
    "Run a node": "run doctor status top",
    "Use the results": "runs report estimates evaluate export predict coefficients verify-model verify-evidence",
    "Look after a home": "seal unseal move unpack replay",
    "Study attacks and rules": "simulate experiment taggants",
}

OPTIONS = {
    Panel.USUAL: "site add remove address out nodes byzantine f attack page relay table target seeds train link yes",
    Panel.SITES: "name listen expires renew seal passphrase-file",
    Panel.CONSENT: "terms policy large-start",
    Panel.TABLES: (
        "time counts exposure model test-table schema columns ignore categories group decimal encoding confirm compare"
    ),
    Panel.DATA: "classes standardize",
    Panel.LINKS: "link-mbit link-delay engine image device",
    Panel.WATCHING: "evaluations tensorboard stall show",
    Panel.FAULTS: "poisoned-share poison-target perturb perturb-seed schedule colluders change beyond-the-bound",
    Panel.SIMULATION: "first-seed parameters real-signatures",
}
"""The options that are no settings of a genesis. One that is missing here comes last among the usual ones."""


def in_help_order(names: Iterable[str]) -> list[str]:
    """Return the names of commands in the order in which `p2pnode --help` lists them."""
    return _in_order(names, _panels(COMMANDS))


def arrange(name: str, command: Any) -> Any:  # noqa: ANN401  typer keeps the class of commands private
    """Put a command into its panel of `p2pnode --help`, and its options into theirs. Return the same command."""
    command.rich_help_panel = _panels(COMMANDS).get(name)
    _arrange_options(command)
    return command


def registered_commands(app: typer.Typer) -> Iterator[CommandInfo]:
    yield from app.registered_commands
    for group in app.registered_groups:
        if group.typer_instance is not None:
            yield from registered_commands(group.typer_instance)


def use_own_class(app: typer.Typer) -> None:
    """Make each command a `Command`, and each group a `Group`."""
    for group in app.registered_groups:
        group.cls = Group
        if group.typer_instance is not None:
            use_own_class(group.typer_instance)
    for command in app.registered_commands:
        if command.cls in (None, TyperCommand):
            command.cls = Command


def _arrange_options(command: Any) -> None:  # noqa: ANN401
    for below in getattr(command, "commands", {}).values():
        _arrange_options(below)
    options = {one.opts[0].removeprefix("--"): one for one in command.params if one.param_type_name == "option"}
    if len(options) <= OPTIONS_IN_ONE_PANEL:
        return
    panels = _panels(OPTIONS) | {one.flag.removeprefix("--"): one.setting.panel for one in table.OPTIONS.values()}
    ordered = [options[name] for name in _in_order(options, panels)]
    for name, option in options.items():
        option.rich_help_panel = panels.get(name, Panel.USUAL)
    arguments = [one for one in command.params if one.param_type_name != "option"]
    command.params = arguments + sorted(ordered, key=lambda option: list(Panel).index(option.rich_help_panel))


def _panels(names_by_panel: Mapping[Any, str]) -> dict[str, Any]:
    return {name: panel for panel, names in names_by_panel.items() for name in names.split()}


def _in_order(names: Iterable[str], panels: Iterable[str]) -> list[str]:
    """Names without a panel come last."""
    places = {name: place for place, name in enumerate(panels)}
    return sorted(names, key=lambda name: places.get(name, len(places)))
