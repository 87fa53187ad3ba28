"""Groups the commands and their options in `--help`, with the usual ones first."""

from collections.abc import Iterable, Mapping
from typing import Any

from typer.core import TyperGroup

COMMANDS = {
    "Try it on one machine": "testnet plan list",
    "Set up a network": "invite join next relay keygen init genesis schema members",
    "Run a node": "run doctor status top",
    "Use the results": "runs report evaluate export predict coefficients verify-model verify-evidence",
    "Look after a home": "seal unseal move unpack replay",
    "Study attacks and rules": "simulate experiment taggants",
}

OPTIONS = {
    "Usual options": "out address nodes byzantine f attack recipe task data-dir steps seed seeds json",
    "Consent": "yes terms policy",
    "Tables": "table target model test-table schema columns ignore categories group decimal encoding compare",
    "Other data": "alpha balance class-shares classes standardize",
    "Training": "local-steps local-batch lr momentum lr-decay-every start clip average-samples proximal",
    "Privacy": "secure-aggregation collusion privacy delta clip-samples",
    "Defence": "rule patience expel certify",
    "Rounds of consensus": "codec outer-lr outer-momentum overlap",
    "Scores of the common model": "keep-best stop-after score-every",
    "Asynchronous recipes": "broadcast sub-rounds gather redundancy placement wire staleness slices circle",
    "Links and processes": "relay link link-mbit link-delay vectors engine image device",
    "Watching": "page evaluations tensorboard stall show",
    "More attacks and faults": "poisoned-share poison-target perturb perturb-seed schedule colluders beyond-the-bound",
    "Simulation": "train first-seed parameters real-signatures",
}
"""An option that is missing here comes first among the usual ones."""

OPTIONS_IN_ONE_PANEL = 15
"""A command with no more options lists them as it defines them."""


class PanelledGroup(TyperGroup):
    """The top command. It arranges all commands below it."""

    def __init__(self, **settings: Any) -> None:  # noqa: ANN401
        super().__init__(**settings)
        panels = _panels(COMMANDS)
        self.commands = {name: self.commands[name] for name in _in_order(self.commands, panels)}
        for name, command in self.commands.items():
            command.rich_help_panel = panels.get(name)  # type: ignore[attr-defined]
            _arrange_options(command)


def _arrange_options(command: Any) -> None:  # noqa: ANN401  typer keeps the class of commands private
    for below in getattr(command, "commands", {}).values():
        _arrange_options(below)
    options = {one.opts[0].removeprefix("--"): one for one in command.params if one.param_type_name == "option"}
    if len(options) <= OPTIONS_IN_ONE_PANEL:
        return
    panels, usual = _panels(OPTIONS), next(iter(OPTIONS))
    for name, option in options.items():
        option.rich_help_panel = panels.get(name, usual)
    arguments = [one for one in command.params if one.param_type_name != "option"]
    command.params = arguments + [options[name] for name in _in_order(options, panels)]


def _panels(table: Mapping[str, str]) -> dict[str, str]:
    return {name: panel for panel, names in table.items() for name in names.split()}


def _in_order(names: Iterable[str], panels: Mapping[str, str]) -> list[str]:
    """Names without a panel come first."""
    places = {name: place for place, name in enumerate(panels)}
    return sorted(names, key=lambda name: places.get(name, -1))
