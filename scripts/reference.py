"""Writes pages of docs/reference/ from the code: `scripts/docs reference` runs it, and a test compares the pages.

The descriptions are help texts, the "Args" of settings classes, and docstrings. Correct it there.
"""

import inspect
import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any

import typer

from p2pnode.cli import app
from p2pnode.config.data_schema import Column, DataSchema, Scaling
from p2pnode.config.genesis import Genesis, LeftOut, Member, ModelFingerprint, PreviousEpoch, RecipeSettings, Training
from p2pnode.config.settings import Settings, documented
from p2pnode.config.site.home import Home, NetworkFolder
from p2pnode.config.site.node_config import NodeConfig
from p2pnode.monitoring.metrics import families
from p2pnode.node.runtime.event_loop import PHASES
from p2pnode.testbed.experiments.grid import ExperimentFile, Options, Plot, SearchSettings, TrialSettings
from p2pnode.testbed.testnet.perturbations import Perturbation, Perturbations
from scripts import measured_tables, reference_findings, reference_guarantees, reference_outputs, reference_python

ROOT = Path(__file__).parents[1]
PAGE = ROOT / "docs" / "reference" / "commands.md"

FILES: dict[str, tuple[str, dict[str, type[Settings]]]] = {
    "node.toml": ("A node's own settings.", {"": NodeConfig}),
    "genesis.json": (
        "What all members share. `p2pnode genesis new` and `p2pnode init` write it.",
        {
            "": Genesis,
            "recipe": RecipeSettings,
            "training": Training,
            "training.data": DataSchema,
            "training.data.columns": Column,
            "training.model": ModelFingerprint,
            "training.model.scaling": Scaling,
            "previous": PreviousEpoch,
            "left_out": LeftOut,
            "members": Member,
        },
    ),
    "Perturbations": (
        "The file of `p2pnode testnet --perturb FILE` ([how](../attack/attackers.md#inject-faults)).",
        {"": Perturbations, "perturbation": Perturbation},
    ),
    "Experiments": (
        "The file of `p2pnode experiment FILE` ([how](../attack/experiments.md#run-a-grid-of-experiments)).",
        {
            "": ExperimentFile,
            "base, grid, also, reference": TrialSettings,
            "options": Options,
            "plot": Plot,
            "search": SearchSettings,
        },
    ),
}
"""Title → what the file is for, and its tables by name. The outermost table has no name."""

_SPECIMEN = {
    "name": "a",
    "network": "",
    "recipe": "trimmed",
    **dict.fromkeys(("step", "steps", "steps_taken", "loss", "accuracy", "phase_seconds", "peak_rss_mib"), 0),
    **dict.fromkeys(("first_step", "f", "miscalculations"), 0),
    "disk": {"free": 0, "needed": 0},
    **dict.fromkeys(("privacy", "computing_seconds")),
    "used_by_peers": dict.fromkeys(("counted", "weight")),
    **dict.fromkeys(("waiting_for", "late", "connected", "faults", "evidence", "banned", "proposals"), ()),
    "aggregated": {},
    "included": {},
    "phases": dict.fromkeys(PHASES, 0),
    "links": [
        {"peer": "b", **dict.fromkeys(("control_sent", "control_received", "bulk_sent", "bulk_received", "vectors"), 0)}
    ],
}
"""A status, as in `/status`, from which every metric follows."""

_OPEN_LABELS = {"peer", "node", "network", "recipe"}
"""Labels whose values differ from network to network."""

_FOUNDERS = tuple(f"p2pnode {name}" for name in ("testnet", "invite", "next propose", "init", "genesis new"))
"""The commands that create a network. The options that all of them take are listed once."""

_IN_FULL = "p2pnode next propose"
"""The command whose whole description is printed. For the others, a tutorial or a how-to says the rest."""

_WRITTEN_BY_COMMANDS = (ModelFingerprint, Scaling, PreviousEpoch, LeftOut, Member)
"""Nobody edits these tables of a genesis. The page gives their keys and ranges, and links to their docstrings."""

_JSON = "`--json`"

_OF_THE_NODE = {
    *("signed.recent", "approved", "runs.json", "moved", "pid", "script.pid", "proposals.json", "sound.state"),
    *("data.json", "split.json", "cohort.json", "fit.json", "scores.safetensors", "model.json", "base.json"),
    *("conduct", "status.json", "tally.json", "tally.recent", "work.json", "final.json"),
}
"""The files of a home that only p2pnode reads. The page names them, and links to their docstrings."""

_OF_A_RUN = " Each run has its own."


def page() -> str:
    """Return the whole page as it must be committed."""
    return "\n\n".join(_blocks()) + "\n"


def _blocks() -> Iterator[str]:
    yield "# Commands, settings, files and metrics"
    yield (
        "`scripts/docs reference` writes this page from the code. Each command's `--help` adds details and examples. "
        "Exit codes: 0 success, 1 the run failed, 2 a setting is wrong, 130 interrupted."
    )
    yield "## Commands"
    yield (
        "An option that takes a list may be repeated: `--ignore hiv --ignore ward` means `--ignore hiv,ward`. If you "
        "repeat any other option, its last value counts. Two targets are refused."
    )
    commands = all_commands()
    yield from _commands(commands)
    options = {one.name: _prose(one.help) for one in commands["p2pnode init"].params}
    described: set[tuple[str, str]] = set()
    for title, (purpose, tables) in FILES.items():
        yield f"## {title}"
        yield purpose
        for name, settings in tables.items():
            yield from _settings(name, settings, described, options)
    yield "## Files"
    files = dict(_files(Home))
    yield "In a node's home:"
    yield _files_of_a_home({name: text for name, text in files.items() if not text.endswith(_OF_A_RUN)})
    yield "Each [run](runs.md) has its own of these. They move to its folder when another run begins:"
    yield _files_of_a_home({name: text for name, text in files.items() if text.endswith(_OF_A_RUN)})
    yield "In the folder of a network, beside the homes:"
    yield _list(_files(NetworkFolder))
    yield "## Metrics"
    yield (
        "A node's admin address serves them at `/metrics` ([how](../operate/monitor.md#get-alerts-from-prometheus)), "
        "each with its meaning as `HELP`."
    )
    yield "\n".join(f"- {one}" for one in _metrics())


def all_commands() -> dict[str, Any]:
    """Each typer command by its whole name, such as "p2pnode genesis new"."""
    return dict(_walk("p2pnode", typer.main.get_command(app)))


def _walk(name: str, command: Any) -> Iterator[tuple[str, Any]]:  # noqa: ANN401  a typer.core.TyperCommand
    if not hasattr(command, "commands"):
        yield name, command
        return
    for word, below in command.commands.items():
        yield from _walk(f"{name} {word}", below)


def _commands(commands: Mapping[str, Any]) -> Iterator[str]:
    """Each command with its parameters; those that several commands describe in the same words come at the end."""
    items = {
        name: {one.name: _parameter(one) for one in command.params if not getattr(one, "hidden", False)}
        for name, command in commands.items()
    }
    uses = Counter(item for of_command in items.values() for item in of_command.items())
    shared = {key: item for (key, item), count in reversed(uses.most_common()) if count > 1}  # the most common wording
    of_networks = {key: item for key, item in shared.items() if all(items[one].get(key) == item for one in _FOUNDERS)}
    described: dict[tuple[str, str], str] = {}
    plain = [name for name, of_command in items.items() if _JSON not in dict(of_command.values())]
    yield f"Every command takes {_JSON}, except {', '.join(_code(name.removeprefix('p2pnode ')) for name in plain)}."
    for name, command in commands.items():
        paragraphs = command.help.partition("\n\nExample")[0].split("\n\n")
        yield f"### {name}"
        yield from map(_prose, paragraphs if name == _IN_FULL else paragraphs[:1])
        own = _without_repeats(name, [item for key, item in items[name].items() if shared.get(key) != item], described)
        if own:
            yield _list(own)
        common = {key: item[0] for key, item in items[name].items() if shared.get(key) == item}
        if name in _FOUNDERS:
            yield "It takes all [options of a network](#options-of-a-network)."
            common = {key: flag for key, flag in common.items() if key not in of_networks}
        common = {key: flag for key, flag in common.items() if flag != _JSON}
        if common:
            yield f"[Shared](#shared-parameters): {' '.join(common.values())}"
    yield "### Shared parameters"
    yield _list(sorted(item for key, item in shared.items() if key not in of_networks))
    yield "#### Options of a network"
    yield _list(sorted(of_networks.values()))


def _without_repeats(
    name: str, items: Iterable[tuple[str, str]], described: dict[tuple[str, str], str]
) -> list[tuple[str, str]]:
    """The items of a command. `described` has the command under which each stands first, and later ones refer to it."""
    own = []
    known: dict[str, list[str]] = {}
    for item in items:
        if (first := described.setdefault(item, name)) == name:
            own.append(item)
        else:
            known.setdefault(first, []).append(item[0])
    return own + [
        (" ".join(flags), f"As for [{_code(first.removeprefix('p2pnode '))}](#{first.replace(' ', '-')}).")
        for first, flags in known.items()
    ]


def _parameter(one: Any) -> tuple[str, str]:  # noqa: ANN401  a typer.core.TyperArgument or TyperOption
    if one.param_type_name == "argument":
        return _code(str(one.metavar or one.name.upper()) + "…" * (one.nargs == -1)), _prose(one.help)
    default = "" if one.default in (None, "") or one.is_flag else f" Default: {_code(str(one.default))}."
    is_implied = "repeat" in one.help.lower() or "a list" in one.help.lower()  # The page says that of all lists.
    may_repeat = one.multiple and one.name != "target" and not is_implied  # Two targets are refused.
    notes = " Required." * one.required + " May be repeated." * may_repeat
    return _code(one.opts[0]), _prose(one.help) + default + notes


def _sentence(text: str) -> str:
    """With a capital letter, unless it begins with a symbol like ε."""
    return f"{text[0].upper() if text[0].isascii() else text[0]}{text[1:]}."


def _settings(
    name: str, settings: type[Settings], described: set[tuple[str, str]], options: Mapping[str, str]
) -> Iterator[str]:
    """The keys of a settings class. It does not repeat the words of an earlier table, or of an option's help."""
    if name:
        yield f"### {' · '.join(f'`{table}`' for table in name.split(', '))}"
        yield _line(settings)
    meanings = {key: _sentence(text) for key, text in documented(settings).items()}
    required = {key for key, field in settings.model_fields.items() if field.is_required()}
    is_written = settings in _WRITTEN_BY_COMMANDS
    items, known, flags = [], [], []
    for key, field in settings.model_json_schema()["properties"].items():
        if (key, meanings[key]) in described:
            known.append(_code(key))
            continue
        described.add((key, meanings[key]))
        notes = ["required" if key in required else _default(field), _values(field)]
        remark = ", ".join(filter(None, notes))
        head = f"{_code(key)} ({remark})" if remark else _code(key)
        if is_written or options.get(key, "").lower() == meanings[key].lower():
            flags.append(head)
        else:
            items.append((head, meanings[key]))
    if items:
        yield _list(items)
    if is_written:
        yield f"{_source(settings)} explains its keys: {'; '.join(flags)}."
    elif flags:
        yield f"These keys mean the same as the [options](#options-of-a-network) of their names: {'; '.join(flags)}."
    if known:
        yield f"As above: {' '.join(known)}"


def _default(field: Mapping[str, Any]) -> str:
    value = field.get("default")
    return "" if value is None or isinstance(value, dict | list) else _code(json.dumps(value, ensure_ascii=False))


def _values(field: Mapping[str, Any]) -> str:
    """The range of a number, or the words to choose from."""
    kind = next((one for one in field.get("anyOf", ()) if one != {"type": "null"}), field)
    if "enum" in kind:
        return f"one of {' '.join(_code(json.dumps(value)) for value in kind['enum'])}"
    if kind.get("type") in ("integer", "number"):
        signs = {"minimum": "≥", "exclusiveMinimum": ">", "maximum": "≤", "exclusiveMaximum": "<"}
        return ", ".join(f"{sign}{_number(kind[key])}" for key, sign in signs.items() if key in kind)
    words = "" if kind.get("type") == "boolean" else field.get("description", "")
    return _prose(words.removeprefix("choose ")) if words.startswith("choose ") else ""


def _number(value: float) -> str:
    return f"{int(value):,}" if value == int(value) and abs(value) < 2**64 else f"{value:g}"


def _metrics() -> Iterator[str]:
    for family in families(_SPECIMEN):
        names = dict.fromkeys(sample.name for sample in family.samples if not sample.name.endswith("_created"))
        if any(name.startswith("process_") for name in names):
            continue
        labels: dict[str, dict[str, None]] = {}
        for sample in family.samples:
            for label, value in sample.labels.items():
                labels.setdefault(label, {})[value] = None
        shown = "; ".join(_label(label, values) for label, values in labels.items())
        yield " ".join(map(_code, names)) + f" ({shown})" * bool(shown)


def _label(label: str, values: Iterable[str]) -> str:
    return _code(label) if label in _OPEN_LABELS else f"{_code(label)}: {', '.join(values)}"


def _files(folder: type[Home] | type[NetworkFolder]) -> Iterator[tuple[str, str]]:
    paths = folder(Path())
    for name, member in vars(folder).items():
        if isinstance(member, property):
            yield _code(str(getattr(paths, name))), _prose(inspect.getdoc(member) or "")


def _files_of_a_home(files: Mapping[str, str]) -> str:
    internal = [name for name in files if name.strip("`") in _OF_THE_NODE]
    items = [(name, text.removesuffix(_OF_A_RUN)) for name, text in files.items() if name not in internal]
    return _list([*items, (" ".join(internal), f"Only p2pnode reads these, and {_source(Home)} explains them.")])


def _source(of: type) -> str:
    """A link to the file that defines a class."""
    file = Path(inspect.getfile(of)).relative_to(ROOT)
    return f"[`{file.name}`](../../{file})"


def _line(of: type) -> str:
    """The docstring before its sections."""
    return _prose(inspect.cleandoc(of.__doc__ or "").partition("\n\nArgs:")[0])


def _prose(text: str) -> str:
    return " ".join(text.split())


def _code(text: str) -> str:
    return f"`{text}`"


def _list(items: Iterable[tuple[str, str]]) -> str:
    return "\n".join(f"- {name}: {meaning}" for name, meaning in items)


PAGES = {
    PAGE: page,
    PAGE.with_name("guarantees.md"): reference_guarantees.page,
    PAGE.with_name("python.md"): reference_python.page,
    reference_findings.PAGE: reference_findings.page,
    reference_outputs.PAGE: reference_outputs.page,
    **measured_tables.PAGES,
}

if __name__ == "__main__":
    for path, text_of in PAGES.items():
        path.write_text(text_of(), encoding="utf-8")
