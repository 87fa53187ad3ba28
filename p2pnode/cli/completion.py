"""Shell completion: the values of each option, with short descriptions. Imports nothing slow, and no plug-in.

Every command loads this module, also an honest `run`. So `p2pnode.testbed` is imported only when a shell asks for a
name that it defines.
"""

import inspect
from collections.abc import Callable, Iterable, Iterator, Mapping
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

Offer = Callable[[str], Iterable[tuple[str, str]]]
"""Incomplete word → possible words with descriptions."""


def complete(app: typer.Typer) -> None:
    """Add completion to every option and argument that has an entry in `OFFERS`."""
    for callback in filter(None, (command.callback for command in registered_commands(app))):
        for name, parameter in inspect.signature(callback).parameters.items():
            for info in getattr(parameter.annotation, "__metadata__", ()):
                if isinstance(info, ParameterInfo):
                    info.autocompletion = _completed(name)


def _completed(name: str) -> Callable[[typer.Context, str], list[tuple[str, str]]] | None:
    """The completion function for parameters of this name."""
    if not any(key.split()[-1] == name for key in OFFERS):
        return None

    def complete_word(ctx: typer.Context, incomplete: str) -> list[tuple[str, str]]:
        offer = OFFERS.get(f"{ctx.info_name} {name}", OFFERS.get(name, _files))
        with suppress(ConfigError):  # the command itself reports a name conflict of plug-ins
            return list(offer(incomplete))
        return []

    return complete_word


def _files(_typed: str) -> Iterable[tuple[str, str]]:
    """No words, so that the shell completes file names."""
    return ()


def _one_of(words: Iterable[str] | Mapping[str, str]) -> Offer:
    described = dict(words) if isinstance(words, Mapping) else dict.fromkeys(words, "")
    return lambda _typed: described.items()


def _recipes(_typed: str) -> Iterator[tuple[str, str]]:
    return ((name, preset.summary) for name, preset in RECIPES.items())


def _simulated(typed: str) -> Iterator[tuple[str, str]]:
    yield from _recipes(typed)
    yield from ((name, "this broadcast alone") for name in BROADCASTS)


def _rules(typed: str) -> Iterator[tuple[str, str]]:
    """Complete the last part of a pipeline."""
    before, plus, _ = typed.rpartition("+")
    parts = {pre.name: f"before a rule: {pre.summary}" for pre in PRE_AGGREGATIONS.values()}
    parts |= {rule.name: rule.summary for rule in RULES.values()}
    parts |= dict.fromkeys(rules.plugged(), "a plug-in")
    return ((before + plus + name, summary) for name, summary in parts.items() if name not in before.split("+"))


def _attacks(typed: str) -> Iterator[tuple[str, str]]:
    """Complete the last item of a list, without repeats."""
    from p2pnode.testbed.attacks.registry import PARAMETERS, known_attacks

    before, comma, _ = typed.rpartition(",")
    chosen = {attack.partition("=")[0] for attack in before.split(",")}
    for name, summary in known_attacks().items():
        if name not in chosen:
            yield before + comma + name, summary
            for word in PARAMETERS[name].words if name in PARAMETERS else ():
                yield f"{before}{comma}{name}={word}", summary


def _simulated_attacks(typed: str) -> Iterator[tuple[str, str]]:
    yield from (("all", "every attack, one per run"), ("twins", "two nodes with one key"))
    yield from _attacks(typed)


def _schedules(_typed: str) -> Iterator[tuple[str, str]]:
    from p2pnode.testbed.simulation.schedules import SCHEDULE_NAMES

    return ((name, "") for name in ("all", *SCHEDULE_NAMES))


def _tasks(_typed: str) -> Iterator[tuple[str, str]]:
    yield from ((task.name, task.summary) for task in tasks.TASKS.values())
    yield from ((name, "a plug-in") for name in tasks.plugged())


OFFERS: dict[str, Offer] = {
    "recipe": _recipes,
    "simulate recipe": _simulated,
    "rule": _rules,
    "broadcast": _one_of(list(BROADCASTS)),
    "gather": _one_of({"quorum": "n−f values", "all": "all members' values"}),
    "placement": _one_of({"worker": "of the node's gradients", "update": "of agreed directions"}),
    "codec": _one_of(CODECS),
    "wire": _one_of(list(WIRES)),
    "staleness": _one_of({"0": "up to date", "1": "one step old"}),
    "vectors": _one_of({"tls": "encrypted", "plain": "for trusted networks"}),
    "task": _tasks,
    "run task": _files,
    "export task": _files,
    "keygen task": _files,
    "attack": _attacks,
    "simulate attack": _simulated_attacks,
    "schedule": _schedules,
    "device": _one_of(
        {"auto": "a GPU, if there is one", "cpu": "", "cuda": "NVIDIA or AMD", "xpu": "Intel", "mps": "Apple"}
    ),
    "testnet engine": _one_of(
        {"processes": "on loopback", "netns": "a network namespace each", "containers": "a container each"}
    ),
    "experiment engine": _one_of(
        {
            "local": "simulated",
            "ray": "simulated, on a cluster",
            "server": "with one trusted server",
            "testnet": "real processes",
        }
    ),
    "perturb": _one_of({"random": "random faults"}),
    "log_level": _one_of(LEVELS),
    "log_format": _one_of({"text": "on standard error", "json": "on standard output"}),
    "probe": _one_of({"live": "the node answers", "ready": "it keeps up with its peers"}),
    "list what": _one_of(("rules", "attacks", "recipes", "tasks")),
}
"""Parameter, or command and parameter → its values."""
