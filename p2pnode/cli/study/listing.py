"""The lists of rules, attacks, recipes and tasks. Imports neither torch nor any plug-in."""

from collections.abc import Callable, Sequence
from dataclasses import asdict
from math import isfinite
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from p2pnode.aggregation import PRE_AGGREGATIONS, RULES, plugins
from p2pnode.aggregation import registry as rules
from p2pnode.aggregation.resilience import Constant
from p2pnode.aggregation.rule import Inputs, Part, Rule
from p2pnode.config.recipe import build_recipe, contraction
from p2pnode.config.recipe_templates import RECIPES
from p2pnode.errors import ConfigError
from p2pnode.extensions.plugins import discover, distribution_of
from p2pnode.protocols.committee import Bound, Committee
from p2pnode.testbed.attacks.registry import ALIASES, ATTACKS, PARAMETERS, PLUGINS, known_attacks
from p2pnode.training.tasks import registry as tasks
from p2pnode.training.tasks.registry import TASKS

Entry = dict[str, Any]
"""A row as JSON. "origin" is None for built-in entries, else the plug-in's distribution."""

_EXAMPLE = Committee(26, 5)
"""For constants that depend on n and f."""

_AMPLE = Committee(26, 1)
"""Within the bound of every robust rule."""

_EXAMPLE_LENGTH = 100_000
_EXAMPLE_F = (1, 2, 3)
_NODES_MAX = 64
_SIGNS = {"κ": "kappa", "λ": "lambda"}
_WANTS = {"own": "the node's own vector", "centre": "the model at the start of the round"}


def rows(what: str) -> list[Entry]:
    """All "rules", "attacks", "recipes" or "tasks", plug-ins last."""
    return _LISTS[what][0]()


def table(what: str, entries: Sequence[Entry]) -> Table:
    """The same as a table for people."""
    found = Table(box=box.SIMPLE_HEAD, pad_edge=False)
    _, cells_of, *columns = _LISTS[what]
    for name in columns:
        found.add_column(name, no_wrap=name == what.removesuffix("s"), overflow="fold")
    for entry in entries:
        plugged = [Text(f"plug-in of {entry['origin']}", style="italic")]
        found.add_row(Text(entry["name"], style="bold"), *(plugged if entry["origin"] else cells_of(entry)))
    return found


def _of_plug_ins(group: str, names: Sequence[str]) -> list[Entry]:
    return [{"name": name, "origin": distribution_of(discover(group)[name])} for name in names]


def _rules() -> list[Entry]:
    built_in = [
        {
            **_part(rule),
            "before_a_rule": False,
            "bounds": {kind: str(bound) for kind, bound in rule.bounds.items()},
            "contraction_proven": contraction(_AMPLE, "reliable", rule.name) is not None,
            "inputs_min": _in_f(rule.inputs_min),
            "kappa": _constant(rule, rule.kappa),
            "lambda": _constant(rule, rule.resilience, _EXAMPLE_LENGTH),
        }
        for rule in RULES.values()
    ]
    before = [{**_part(pre), "before_a_rule": True} for pre in PRE_AGGREGATIONS.values()]
    return built_in + before + _of_plug_ins(plugins.GROUP, rules.plugged())


def _part(part: Part) -> Entry:
    return {
        "name": part.name,
        "origin": None,
        "aliases": list(part.aliases),
        "parameters": [asdict(one) for one in part.parameters],
        "summary": part.summary,
        "wants": [name for name in part.arguments if name in ("own", "centre")],
        "source": part.source,
    }


def _constant(rule: Rule, constant: Constant | None, *more: int) -> Entry | None:
    """The constant for the example committee, if it is finite and the rule accepts that many vectors."""
    n, f = _EXAMPLE.n, _EXAMPLE.f
    if constant is None or n < rule.inputs_min(f) or not isfinite(value := constant(n, f, *more)):
        return None
    return {"n": n, "f": f, "value": value, "source": constant.source}


def _in_f(least: Inputs) -> str:
    return str(Bound(least.factor, least.offset, "")).removeprefix("n ≥ ") if least.factor else str(least.offset)


def _rule_cells(entry: Entry) -> list[Text]:
    about = Text(f"{entry['summary']}\n")
    for line in _rule_lines(entry):
        about.append(f"{line}\n", style="dim")
    if entry["before_a_rule"]:
        return [about, Text("combine with a rule:\n" + f"{entry['name']}+median")]
    bounds = entry["bounds"]
    same = len(set(bounds.values())) == 1
    covered = [next(iter(bounds.values()))] if same else [f"{bound} over {kind}" for kind, bound in bounds.items()]
    covered += [] if entry["contraction_proven"] or covered == ["f = 0"] else ["contraction not proven"]
    return [about, Text("\n".join(covered))]


def _rule_lines(entry: Entry) -> list[str]:
    lines = [f"also {', '.join(entry['aliases'])}"] if entry["aliases"] else []
    for one in entry["parameters"]:
        default = "" if one["default"] is None else f", default {one['default']}"
        lines.append(f"{entry['name']}={one['name']}: {one['meaning']}{default}")
    wants = [_WANTS[name] for name in entry["wants"]]
    if not entry["before_a_rule"]:
        wants.insert(
            0, f"{entry['inputs_min']} vectors or more" if entry["inputs_min"] != "1" else "one vector or more"
        )
    lines += [f"needs {', '.join(wants)}"] if wants else []
    known = [f"{sign} = {found['value']:.3g}" for sign, key in _SIGNS.items() if (found := entry.get(key)) is not None]
    lines += [f"{', '.join(known)} for n = {_EXAMPLE.n}, f = {_EXAMPLE.f}"] if known else []
    return [*lines, f"from {entry['source']}"]


def _attacks() -> list[Entry]:
    built_in = [
        {
            "name": name,
            "origin": None,
            "aliases": [alias for alias, meant in ALIASES.items() if meant == name],
            "parameter": str(PARAMETERS[name]) if name in PARAMETERS else None,
            "summary": summary,
        }
        for name, summary in ATTACKS.items()
    ]
    return built_in + _of_plug_ins(PLUGINS, [name for name in known_attacks() if name not in ATTACKS])


def _attack_cells(entry: Entry) -> list[Text]:
    about = Text(f"{entry['summary']}\n")
    if entry["parameter"] is not None:
        about.append(f"{entry['name']}={entry['parameter']}\n", style="dim")
    about.append(f"also {', '.join(entry['aliases'])}\n" if entry["aliases"] else "", style="dim")
    return [about]


def _recipes() -> list[Entry]:
    found = []
    for name, preset in RECIPES.items():
        recipe = build_recipe(name, _EXAMPLE, guarded=False)
        found.append(
            {
                "name": name,
                "origin": None,
                "summary": preset.summary,
                "exchanges": [
                    {"what": one.what, "broadcast": one.broadcast, "rule": one.rule} for one in recipe.exchanges
                ],
                "batch_grows": recipe.batch_grows,
                "local_steps": preset.drafted_local_steps or recipe.local_steps,
                "placement": recipe.momentum_placement,
                "momentum": preset.momentum,
                "nodes_min": {str(f): _least(name, f) for f in _EXAMPLE_F},
                "note": preset.note,
            }
        )
    return found


def _least(recipe: str, f: int) -> int | None:
    """The smallest number of nodes that the recipe accepts; None if there is none."""
    for n in range(f + 1, _NODES_MAX):
        try:
            build_recipe(recipe, Committee(n, f))
        except ConfigError:
            continue
        return n
    return None


def _recipe_cells(entry: Entry) -> list[Text]:
    lines = [f"{one['what']} · {one['broadcast']} · {one['rule']}" for one in entry["exchanges"]]
    lines += ["the batch size grows with the steps"] if entry["batch_grows"] else []
    lines += [f"{entry['local_steps']} local steps"] if entry["local_steps"] > 1 else []
    lines += ["momentum of the agreed directions"] if entry["placement"] == "update" else []
    lines += [entry["note"]] if entry["note"] else []
    about = Text(f"{entry['summary']}\n")
    about.append("".join(f"{line}\n" for line in lines), style="dim")
    needs = [f"n ≥ {least} for f = {f}" for f, least in entry["nodes_min"].items() if least is not None]
    return [about, Text("\n".join(needs) or "f = 0")]


def _tasks() -> list[Entry]:
    built_in = [{"origin": None, **asdict(task)} for task in TASKS.values()]
    return built_in + _of_plug_ins(tasks.GROUP, tasks.plugged())


def _task_cells(entry: Entry) -> list[Text]:
    decay = f" / (1 + ⌊t/{entry['lr_decay_every']}⌋)" if entry["lr_decay_every"] else ""
    about = Text(f"{entry['summary']}\n")
    about.append(f"{entry['steps']} steps, batch {entry['local_batch']}, momentum {entry['momentum']}, ", style="dim")
    local = f", with local steps {entry['local_lr']}" if entry.get("local_lr") else ""
    about.append(f"lr {entry['lr']}{decay}{local}\n", style="dim")
    files = "--data-dir" if entry["needs_data_dir"] else "none"
    return [about, Text("–" if entry["parameters"] is None else f"{entry['parameters']:,}"), Text(files)]


_LISTS: dict[str, tuple[Callable[[], list[Entry]], Callable[[Entry], list[Text]], *tuple[str, ...]]] = {
    "rules": (_rules, _rule_cells, "rule", "aggregate", "needs"),
    "attacks": (_attacks, _attack_cells, "attack", "behaviour of a Byzantine node"),
    "recipes": (_recipes, _recipe_cells, "recipe", "exchanges of a step", "needs"),
    "tasks": (_tasks, _task_cells, "task", "description", "parameters", "files"),
}
"""List → its entries, the cells of an entry after its name, and the columns."""
