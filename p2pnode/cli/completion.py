"""Shell completion: the values of each option. Imports nothing slow, and no plug-in.

Every command loads this module, also an honest `run`. So `p2pnode.testbed` is imported only when a shell asks for a
name that it defines.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

import typer
from typer.models import ParameterInfo

from p2pnode.aggregation import PRE_AGGREGATIONS, RULES
from p2pnode.aggregation import registry as rules
from p2pnode.cli.help_panels import registered_commands
from p2pnode.config.consensus import CODECS
from p2pnode.config.recipe_templates import RECIPES, WIRES
from p2pnode.errors import ConfigError
from p2pnode.monitoring.levels import LEVELS
from p2pnode.protocols.broadcasts.kinds import BROADCASTS
from p2pnode.training.tasks import registry as tasks

Offer = Callable[[str], Iterable[str]] | Iterable[str]
"""The possible words, or a function that finds them for an incomplete word. With none, the shell completes files."""


def complete(app: typer.Typer) -> None:
    """Add completion to every option and argument that has an entry in `OFFERS`."""
    for callback in filter(None, (command.callback for command in registered_commands(app))):
        for name, parameter in inspect.signature(callback).parameters.items():
            for info in getattr(parameter.annotation, "__metadata__", ()):
                if isinstance(info, ParameterInfo):
                    info.autocompletion = _completed(name)


def _completed(name: str) -> Callable[[typer.Context, str], list[str]] | None:
    """The completion function for parameters of this name."""
    if not any(key.split()[-1] == name for key in OFFERS):
        return None

    def complete_word(ctx: typer.Context, incomplete: str) -> list[str]:
        offer = OFFERS.get(f"{ctx.info_name} {name}", OFFERS.get(name, ()))
        with suppress(ConfigError):  # the command itself reports a name conflict of plug-ins
            return list(offer(incomplete) if callable(offer) else offer)
        return []

    return complete_word


def _rules(typed: str) -> Iterator[str]:
    """Complete the last part of a pipeline."""
    before, plus, _ = typed.rpartition("+")
    parts = (*PRE_AGGREGATIONS, *RULES, *rules.plugged())
    return (before + plus + name for name in parts if name not in before.split("+"))


def _attacks(typed: str) -> Iterator[str]:
    """Complete the last item of a list, without repeats."""
    from p2pnode.testbed.attacks.registry import PARAMETERS, known_attacks

    before, comma, _ = typed.rpartition(",")
    chosen = {attack.partition("=")[0] for attack in before.split(",")}
    for name in known_attacks():
        if name not in chosen:
            yield before + comma + name
            for word in PARAMETERS[name].words if name in PARAMETERS else ():
                yield f"{before}{comma}{name}={word}"


def _schedules(_typed: str) -> Iterable[str]:
    from p2pnode.testbed.simulation.schedules import SCHEDULE_NAMES

    return "all", *SCHEDULE_NAMES


OFFERS: dict[str, Offer] = {
    "recipe": RECIPES,
    "simulate recipe": (*RECIPES, *BROADCASTS),
    "rule": _rules,
    "broadcast": BROADCASTS,
    "gather": ("quorum", "all"),
    "placement": ("worker", "update"),
    "codec": CODECS,
    "wire": WIRES,
    "staleness": ("0", "1"),
    "vectors": ("tls", "plain"),
    "task": lambda _: (*tasks.TASKS, *tasks.plugged()),
    "run task": (),
    "export task": (),
    "keygen task": (),
    "attack": _attacks,
    "simulate attack": lambda typed: ("all", "twins", *_attacks(typed)),
    "schedule": _schedules,
    "device": ("auto", "cpu", "cuda", "xpu", "mps"),
    "testnet engine": ("processes", "netns", "containers"),
    "experiment engine": ("local", "ray", "server", "testnet"),
    "perturb": ("random",),
    "log_level": LEVELS,
    "log_format": ("text", "json"),
    "probe": ("live", "ready"),
    "list what": ("rules", "attacks", "recipes", "tasks"),
}
"""Parameter, or command and parameter → its values."""
