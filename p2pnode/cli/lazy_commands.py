"""Imports the module of a command only when that command is asked for.

A process therefore loads the code of its own command and of no other. Above all, an honest node never loads the
attacks that `testnet` and `simulate` use. Only a list of all commands, as in `p2pnode --help`, imports every module.
"""

from collections import UserDict
from collections.abc import Mapping
from importlib import import_module
from typing import Any

import typer
from typer.main import get_group

from p2pnode.cli.command import Group
from p2pnode.cli.completion import complete
from p2pnode.cli.help_panels import arrange, in_help_order, use_own_class

MODULES = {
    "testnet": "p2pnode.cli.study.testnet",
    "plan": "p2pnode.cli.study.planning",
    "list": "p2pnode.cli.study.planning",
    "simulate": "p2pnode.cli.study.simulation",
    "experiment": "p2pnode.cli.study.experiment",
    "report": "p2pnode.cli.study.experiment",
    "taggants": "p2pnode.cli.study.taggants",
    "invite": "p2pnode.cli.found.invitations",
    "join": "p2pnode.cli.found.invitations",
    "next": "p2pnode.cli.found.next_experiment",
    "members": "p2pnode.cli.found.members",
    "keygen": "p2pnode.cli.found.network_setup",
    "init": "p2pnode.cli.found.network_setup",
    "genesis": "p2pnode.cli.found.network_setup",
    "seal": "p2pnode.cli.found.network_setup",
    "unseal": "p2pnode.cli.found.network_setup",
    "run": "p2pnode.cli.operate.run",
    "relay": "p2pnode.cli.operate.relay",
    "doctor": "p2pnode.cli.operate.node",
    "status": "p2pnode.cli.operate.node",
    "top": "p2pnode.cli.operate.node",
    "move": "p2pnode.cli.operate.node",
    "unpack": "p2pnode.cli.operate.node",
    "replay": "p2pnode.cli.operate.node",
    "runs": "p2pnode.cli.inspect.runs",
    "evaluate": "p2pnode.cli.inspect.model",
    "export": "p2pnode.cli.inspect.model",
    "verify-model": "p2pnode.cli.inspect.model",
    "schema": "p2pnode.cli.inspect.site_data",
    "predict": "p2pnode.cli.inspect.site_data",
    "coefficients": "p2pnode.cli.inspect.site_data",
    "estimates": "p2pnode.cli.inspect.estimates",
    "verify-evidence": "p2pnode.cli.inspect.evidence",
}
"""The module that defines each command or group of commands, in a `typer.Typer` with the name `commands`.

A new command needs an entry here, and a place in `help_panels.COMMANDS`.
"""


def commands_of(module: str) -> Mapping[str, Any]:
    """Import a module, and return its commands by their names, with their class and shell completion."""
    holder = typer.Typer()
    holder.add_typer(import_module(module).commands)
    use_own_class(holder)
    complete(holder)
    return get_group(holder).commands


class _Commands(UserDict[str, Any]):
    """The commands of the top group by their names. Reading a command loads it; reading the names loads nothing.

    Args:
        added: the commands that a program has added to `p2pnode.cli.app`.
    """

    def __init__(self, added: Mapping[str, Any]) -> None:
        super().__init__(dict.fromkeys(in_help_order([*MODULES, *added])))  # None stands for one that is not loaded
        for name, command in added.items():
            self[name] = arrange(name, command)

    def __getitem__(self, name: str) -> Any:  # noqa: ANN401  typer keeps the class of commands private
        if self.data[name] is None:
            for defined, command in commands_of(MODULES[name]).items():
                if defined in self and self.data[defined] is None:
                    self[defined] = arrange(defined, command)
        return self.data[name]

    def get(self, name: str, default: Any = None) -> Any:  # noqa: ANN401
        # The inherited method would take a KeyError of the imported module for an unknown command.
        return self[name] if name in self else default


class LazyGroup(Group):
    """The top command, `p2pnode`. It loads each command below it when that command is first needed."""

    def __init__(self, **settings: Any) -> None:  # noqa: ANN401
        super().__init__(**settings)
        self.commands = _Commands(self.commands)
